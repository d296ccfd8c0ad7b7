"""Adds to the site what no plugin does: hooks for mkdocs (`on_...`) and for griffe, which reads the docstrings."""

from __future__ import annotations

import re

import griffe

_ROLE = re.compile(r":(?:attr|class|data|exc|func|meth|mod):<code>~?(?:redlock\.)?(?:_\w+\.)*")
_TWIN = re.compile(r"Async version of :meth:`([\w.]+)`\.\s*(.*)", re.DOTALL)


def on_page_content(html: str, **_: object) -> str:
    """Show the docstrings' cross-references, which have the syntax of Sphinx, as plain code."""
    return _ROLE.sub("<code>", html)


class Attributes(griffe.Extension):  # type: ignore[misc] # griffe is in another environment
    """Shows attributes with their type, their default, and their description in the docstring of the class."""

    def on_class(self, *, cls: griffe.Class, **_: object) -> None:
        """Give each attribute its description. griffe calls this for each class."""
        for section in cls.docstring.parse("google") if cls.docstring else ():
            for attribute in section.value if section.kind is griffe.DocstringSectionKind.attributes else ():
                member, text = cls.all_members[attribute.name], attribute.description
                member.docstring = member.docstring or griffe.Docstring(text[0].upper() + text[1:], parent=member)

    def on_attribute(self, *, attr: griffe.Attribute, **_: object) -> None:
        """Hide values that are computed, since they are no defaults. griffe calls this for each attribute."""
        if isinstance(attr.value, griffe.Expr):
            attr.value = None


class TypeArguments(griffe.Extension):  # type: ignore[misc] # griffe is in another environment
    """Shows what mutexes and read-write locks inherit with its real type, in place of a type variable."""

    def on_class(self, *, cls: griffe.Class, **_: object) -> None:
        """Give the class its own copy of each such attribute. griffe calls this for each class."""
        if not cls.name.endswith(("Mutex", "RWLock")) or cls.name.startswith("Base"):
            return
        base = cls.resolved_bases[0]
        types = dict(zip(str(base.bases[-1].slice).split(", "), str(cls.bases[0].slice).split(", "), strict=True))
        for name, member in base.attributes.items():
            real = " ".join(types.get(word, word) for word in str(member.annotation).split())
            if real != str(member.annotation):
                cls.set_member(name, griffe.Attribute(name, annotation=real, docstring=member.docstring, lineno=0))


class Twins(griffe.Extension):  # type: ignore[misc] # griffe is in another environment
    """Gives each method for asyncio the description of the method for threads to which its docstring refers."""

    def on_function(self, *, func: griffe.Function, **_: object) -> None:
        """Put what differs for asyncio after the first line of that description. griffe calls this method."""
        if func.docstring and (found := _TWIN.fullmatch(func.docstring.value)):
            summary, _blank, details = func.package[found[1]].docstring.value.partition("\n\n")
            parts = (summary, found[2]) if "\n\n" in found[2] else (summary, found[2], details)
            func.docstring.value = "\n\n".join(filter(None, parts))


class Coroutines(griffe.Extension):  # type: ignore[misc] # griffe is in another environment
    """Says which methods need `await`, because the signatures on the site do not show `async`."""

    def on_function(self, *, func: griffe.Function, **_: object) -> None:
        """Add a sentence to the first line of the description. griffe calls this method."""
        if func.docstring and "async" in func.labels:
            summary, blank, details = func.docstring.value.partition("\n\n")
            func.docstring.value = f"{summary} This is a coroutine, so `await` it.{blank}{details}"
