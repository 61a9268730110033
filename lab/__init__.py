"""The places where Rykte runs during development. The tests, the demos and the benchmarks all use them.

From the fastest to the most real:

  fakes/        stand-ins for one part, such as the store or a peer, in the same process
  simulation/   whole clusters with the real code, in virtual time
  loopback/     real mirrors, gossip engines and Serf agents on 127.0.0.x; needs no root
  nodes/        nodes in network namespaces, each with a real containerd, and a real registry
  kubernetes/   a kubeadm cluster whose nodes boot systemd in namespaces

Long runs on `nodes/`:

  faults/       the fault matrix (`make faults`)
  soak.py       pulls, kills and restarts for many minutes (`make soak`)

What they need:

  setup/        the Makefile's scripts, which install programs and run suites; `programs.py` returns the programs' paths
  profiles/     the containerd settings of EKS, AKS, GKE and other distributions
  images.py     builds small images in memory; `built_image.py` builds Rykte's own image
  constants.py  changes a constant of the product, and fails if that was renamed
  process_stat.py  reads the CPU times of a process
  tls_options.py  lets a server of a test stop during a TLS handshake
  waiting.py    waits until something has happened, and says what it saw if that never does
  browser.py    drives Chromium
  docs/         builds the docs site, generates the reference pages, and reads the pages' commands for the tests

The product never imports the lab, and the lab never imports the tests. `setup.cfg` enforces both.
"""
