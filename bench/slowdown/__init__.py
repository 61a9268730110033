"""Runs the same pulls without and with mirrors, and checks that the mirrors slow them down only as much as allowed.

Method: real containerds run in network namespaces, with slow links and small images, so that the links are the limit.
A *bar* is a limit that a case must meet with mirrors. `cases.py` has the cases and their bars, and `trial.py` runs
them. Each case prints one line:

  verdict   ok, or the bars that were missed: FAILED (a pull), SLOW, TRAFFIC, MEMORY. `exempt` is slow, but allowed
  seconds   without > with mirrors, for the pull that is nearest to its bar; `+` means that it was ended unfinished
  allowed   the bar of that pull: twice its time without mirrors + 10 s
  copies    the bytes of layers that the registry has sent, divided by the size of the image; then the bar
  idle      the share of the machine's CPU time that nothing used, without > with mirrors

All nodes share this machine's CPUs. If little was idle, repeat the case on a quiet machine. The exit code is 1 if a bar
was missed.

Usage: python -m bench.slowdown [PATTERN...] [--containerd LABEL] [--seeds 8]; needs root and `make setup`.
"""
