import sys

from diloco._launcher.__main__ import main

if __name__ == "__main__":
    sys.exit(main())
