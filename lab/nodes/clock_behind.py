"""Runs a Python script with a clock that is behind.

  python -P clock_behind.py SECONDS SCRIPT [ARGUMENT...]

This simulates a machine without a battery for its clock, before a time service corrects it.
"""

import runpy
import sys
import time


def main() -> None:
    """Run SCRIPT as the main program, with `time.time` behind by SECONDS."""
    real_time = time.time
    behind_s = float(sys.argv[1])

    def wrong_time() -> float:
        # gRPC passes deadlines to its C library, which uses the real clock
        calling_module = str(sys._getframe(1).f_globals.get("__name__"))
        return real_time() if calling_module.startswith("grpc") else real_time() - behind_s

    time.time = wrong_time
    sys.argv = sys.argv[2:]
    runpy.run_path(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    main()
