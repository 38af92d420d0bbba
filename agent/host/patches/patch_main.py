"""Runs a step of `qd patch`."""

import sys

from agent.patches.patch_main import main

if __name__ == "__main__":
    sys.exit(main())
