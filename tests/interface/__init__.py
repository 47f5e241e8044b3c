"""What users can rely on: the names in the reference pages and in the output for programs.

test_interface.py fails if a name in documented.json disappears. A new name needs no entry. Before a release,
`RECORD_INTERFACE=1 pytest tests/interface -m ''` adds the new ones. Remove an entry only if users gain from the
change, and put the step to upgrade into CHANGELOG.md.
"""
