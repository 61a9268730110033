# The Debian release of the image, and that release's Python. The chart and the tests call it `python3`, and so need no change with it.
# The Containerfile builds on the same release.
suite=trixie
python_version=3.13
