"""Makes glibc return what is freed, so that resident memory is what a process really holds."""

EXACT_MEMORY = {"MALLOC_MMAP_THRESHOLD_": "65536", "MALLOC_ARENA_MAX": "1"}
