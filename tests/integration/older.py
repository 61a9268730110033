"""Runs `rykte` as an older version, which uses an incompatible protocol between mirrors."""

from app.cli import main
from app.peers import tags

tags.PROTOCOL_VERSION = "1"

if __name__ == "__main__":
    main()
