"""Prepare the page for PyPI: change README.md and pyproject.toml in place.

The page says how to install from PyPI, and its links are absolute, since PyPI shows it without the repository. The
release workflow runs this before the builds. GitHub Actions says which repository and which commit that is.
"""

import os
import re
import sys
from pathlib import Path

REPOSITORY = f"{os.environ['GITHUB_SERVER_URL']}/{os.environ['GITHUB_REPOSITORY']}"
COMMIT = os.environ["GITHUB_SHA"]
# What comes before the target of a link or a picture, and the target, unless it has a scheme or is on the same page.
LINK = re.compile(r'(\]\(|^\[[^\]]+\]: |\bsrc=")(?!\w+:|#)([^\s")]+)', re.MULTILINE)
INSTALL = f"""## Install

```sh
pip install redlock-rs
```

You need Python 3.10 or later. [Platforms](docs/platforms.md) says what was run on which system. The `make` commands
on this page run in a copy of the [repository]({REPOSITORY}).

"""
URLS = f"""
[project.urls]
Source = "{REPOSITORY}"
Issues = "{REPOSITORY}/issues"
Changelog = "{REPOSITORY}/blob/{COMMIT}/CHANGELOG.md"
"""


def absolute(link: re.Match[str]) -> str:
    """Return the link with the address of its file. A picture needs the file itself, and not a page that shows it."""
    before, path = link.groups()
    view = "raw" if path.endswith((".svg", ".png")) else "blob"
    return f"{before}{REPOSITORY}/{view}/{COMMIT}/{path}"


readme, project = Path("README.md"), Path("pyproject.toml")
page, sections = re.subn(r"(?ms)^## Install\n.*?(?=^## )", INSTALL, readme.read_text(encoding="utf-8"))
if sections != 1:
    sys.exit('README.md needs one section "Install".')
readme.write_text(LINK.sub(absolute, page), encoding="utf-8")
project.write_text(project.read_text(encoding="utf-8") + URLS, encoding="utf-8")
