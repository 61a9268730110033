"""A Secret as the kubelet mounts it: the files are links through `..data`, which is replaced atomically.

Source: Kubernetes, pkg/volume/util/atomic_writer.go. The kubelet fills a new folder named after the time, creates the
link `..data_tmp` to it, renames this to `..data`, and deletes the old folder. So no file is ever incomplete.
"""

import shutil
from collections.abc import Mapping
from itertools import count
from pathlib import Path


class MountedSecret:
    """A mounted Secret. `directory` is the mount point."""

    def __init__(self, directory: Path, files: Mapping[str, str]) -> None:
        self._directory = directory
        self._numbers = count()
        directory.mkdir()
        self.write(files)
        for name in files:
            (directory / name).symlink_to(f"..data/{name}")

    def write(self, files: Mapping[str, str]) -> None:
        """Replace the content of the files. Their names can't change."""
        data_link = self._directory / "..data"
        old_folder = data_link.resolve() if data_link.is_symlink() else None

        new_folder = self._directory / f"..2026_11_25_04_20_00.{next(self._numbers)}"
        new_folder.mkdir()
        for name, text in files.items():
            (new_folder / name).write_text(text)

        new_link = self._directory / "..data_tmp"
        new_link.symlink_to(new_folder.name)
        new_link.rename(data_link)
        if old_folder is not None:
            shutil.rmtree(old_folder)
