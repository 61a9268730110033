# The Debian release of the image's libraries, on which the Containerfile builds too.
suite=trixie
# The image's Python. The chart and the tests call it `python3`. After a change, run lock.sh, which pins its build.
python_version=3.15
