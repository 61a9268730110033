"""Fills a directory like containerd's certs.d."""

from pathlib import Path


def write_hosts(certs: Path, name: str, text: str) -> None:
    (certs / name).mkdir(parents=True, exist_ok=True)
    (certs / name / "hosts.toml").write_text(text)
