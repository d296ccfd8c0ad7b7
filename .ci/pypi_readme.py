"""Make the relative links of README.md absolute, in place, since PyPI shows it without the repository.

The release workflow runs this before each build. GitHub Actions says which repository and which commit that is.
"""

import os
import re
from pathlib import Path

# What comes before the target of a link or a picture, and the target, unless it has a scheme or is on the same page.
LINK = re.compile(r'(\]\(|^\[[^\]]+\]: |\bsrc=")(?!\w+:|#)([^\s")]+)', re.MULTILINE)


def absolute(link: re.Match[str]) -> str:
    """Return the link with the address of its file. A picture needs the file itself, and not a page that shows it."""
    before, path = link.groups()
    view = "raw" if path.endswith((".svg", ".png")) else "blob"
    server, repository, commit = (os.environ[f"GITHUB_{name}"] for name in ("SERVER_URL", "REPOSITORY", "SHA"))
    return f"{before}{server}/{repository}/{view}/{commit}/{path}"


readme = Path("README.md")
readme.write_text(LINK.sub(absolute, readme.read_text(encoding="utf-8")), encoding="utf-8")
