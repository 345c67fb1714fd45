"""The same as `megarl convert`."""

import sys

from megarl.runtime.storage.private_inputs import tracking_inputs
from megarl.types import UserError

try:
    from megarl.commands.convert import main
except UserError as error:  # a library that can't work
    sys.exit(f"convert_checkpoint: error: {error}")

if __name__ == "__main__":
    with tracking_inputs():
        main()
