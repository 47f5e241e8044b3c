"""What users have stored opens in every later release.

The folder `homes` has one archive for each stored format. The code of that format has written it, with writing.py.
"""

from pathlib import Path

ARCHIVES = Path(__file__).with_name("homes")
