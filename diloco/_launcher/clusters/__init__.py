"""Where the processes of a launch run: on this machine, on Slurm or on Kubernetes."""
