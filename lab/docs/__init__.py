"""Builds the docs site (`make docs`), generates the reference pages (`make reference`), and reads shell blocks."""
