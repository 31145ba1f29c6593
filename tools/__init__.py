"""Everything in zs3 besides its two modules. This directory is the package zs3_tools.

README.md has the map. pytest imports this package in every test suite on the machine, so none of
its files is imported here.
"""

import sys

if sys.version_info < (3, 15):  # a clearer message than a SyntaxError
    raise ImportError(
        "zs3's full server and pytest plugin need Python 3.15. To test with an older Python, run"
        " `uvx --python 3.15 --from CLONE zs3 run -- pytest`, with the path of a clone of zs3"
    )
