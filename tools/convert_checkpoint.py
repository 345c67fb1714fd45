"""The same as `megarl convert`."""

import sys

from megarl.cli import main

if __name__ == "__main__":
    main(["convert", *sys.argv[1:]])
