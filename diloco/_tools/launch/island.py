import sys

from diloco._launcher.node.island import main

if __name__ == "__main__":
    sys.exit(main())
