"""MkDocs hooks (`on_...`) and griffe extensions that publish the examples and adjust how docstrings are rendered."""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING

import griffe
from mkdocs.structure.files import File, Files, InclusionLevel

if TYPE_CHECKING:
    from mkdocs.config.defaults import MkDocsConfig

_ROLE = re.compile(r":(?:attr|class|data|exc|func|meth|mod):<code>~?(?:redlock\.)?(?:_\w+\.)*")
_TWIN = re.compile(r"Async version of :meth:`([\w.]+)`\.\s*(.*)", re.DOTALL)


def on_files(files: Files, config: MkDocsConfig) -> None:
    """Publish the examples, with a suffix that makes browsers show them instead of downloading them."""
    for path in (Path(__file__).parents[2] / "examples").glob("*.py"):
        name = f"examples/{path.name}.txt"
        files.append(File.generated(config, name, abs_src_path=str(path), inclusion=InclusionLevel.INCLUDED))


def on_page_markdown(markdown: str, **_: object) -> str:
    """Point links to the checkout's examples at the published copies."""
    return re.sub(r"\.\./(examples/\w+\.py)\)", r"\1.txt)", markdown)


def on_page_content(html: str, **_: object) -> str:
    """Render Sphinx-style cross-references in docstrings as plain inline code."""
    return _ROLE.sub("<code>", html)


class Attributes(griffe.Extension):  # type: ignore[misc] # griffe is in another environment
    """Shows each attribute with its type, its default, and the description from the class docstring."""

    def on_class(self, *, cls: griffe.Class, **_: object) -> None:
        """Copy the descriptions in the `Attributes` section to the attributes. Called by griffe for each class."""
        for section in cls.docstring.parse("google") if cls.docstring else ():
            for attribute in section.value if section.kind is griffe.DocstringSectionKind.attributes else ():
                member, text = cls.all_members[attribute.name], attribute.description
                member.docstring = member.docstring or griffe.Docstring(text[0].upper() + text[1:], parent=member)

    def on_attribute(self, *, attr: griffe.Attribute, **_: object) -> None:
        """Hide computed values, which are not defaults. Called by griffe for each attribute."""
        if isinstance(attr.value, griffe.Expr):
            attr.value = None


class TypeArguments(griffe.Extension):  # type: ignore[misc] # griffe is in another environment
    """Shows concrete types instead of type variables for the inherited attributes of mutexes and read-write locks."""

    def on_class(self, *, cls: griffe.Class, **_: object) -> None:
        """Copy each generic attribute to the subclass, with the concrete type. Called by griffe for each class."""
        if not cls.name.endswith(("Mutex", "RWLock")) or cls.name.startswith("Base"):
            return
        base = cls.resolved_bases[0]
        types = dict(zip(str(base.bases[-1].slice).split(", "), str(cls.bases[0].slice).split(", "), strict=True))
        for name, member in base.attributes.items():
            real = " ".join(types.get(word, word) for word in str(member.annotation).split())
            if real != str(member.annotation):
                cls.set_member(name, griffe.Attribute(name, annotation=real, docstring=member.docstring, lineno=0))


class Twins(griffe.Extension):  # type: ignore[misc] # griffe is in another environment
    """Expands each "Async version of ..." docstring with the description of the synchronous method."""

    def on_function(self, *, func: griffe.Function, **_: object) -> None:
        """Insert the asyncio-specific text after the synchronous summary. Called by griffe for each function."""
        if func.docstring and (found := _TWIN.fullmatch(func.docstring.value)):
            summary, _blank, details = func.package[found[1]].docstring.value.partition("\n\n")
            parts = (summary, found[2]) if "\n\n" in found[2] else (summary, found[2], details)
            func.docstring.value = "\n\n".join(filter(None, parts))


class Coroutines(griffe.Extension):  # type: ignore[misc] # griffe is in another environment
    """Marks coroutine methods, because the rendered signatures do not show `async`."""

    def on_function(self, *, func: griffe.Function, **_: object) -> None:
        """Append a note about `await` to the summary line. Called by griffe for each function."""
        if func.docstring and "async" in func.labels:
            summary, blank, details = func.docstring.value.partition("\n\n")
            func.docstring.value = f"{summary} This is a coroutine, so `await` it.{blank}{details}"
