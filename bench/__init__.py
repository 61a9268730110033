"""The benchmarks, grouped by what they measure. Each one backs a figure in the docs, which names its command."""
