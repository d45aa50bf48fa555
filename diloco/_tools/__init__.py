"""The tools behind the command line. The library never imports them."""
