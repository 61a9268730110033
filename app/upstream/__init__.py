"""The upstream registries: whether they work, and who resolves a tag.

Begin with `decision.py`, whose table says what happens to each request for a tag. `rule.py` gathers the facts for that
table, and does what it says. The facts come from registry checks (`check.py`), which `registries.py` schedules and
`health.py` adds up to an outage.
"""
