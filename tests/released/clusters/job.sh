#!/bin/sh
#SBATCH --job-name=diloco
#SBATCH --nodes=1
#SBATCH --ntasks-per-node=1
#SBATCH --no-kill
#SBATCH --requeue
#SBATCH --output=run/logs/launch.log
#SBATCH --open-mode=append
#SBATCH --signal=B:TERM@180
#SBATCH --exclusive
#SBATCH --mem=0
cd . || exit 1
exec python -P -m diloco._tools.launch slurm '{"program": ["train.py"], "out": "run", "learners": 1, "ranks": 1, "shards": 1, "gpus": null, "max_restarts": null, "stop_s": 60.0, "settings": {"preset": "pretrain", "max_tokens": "40"}, "config": null, "merge_device": "", "merge_threads": 0, "syncer_node": false, "snapshot_every_s": 3600.0, "keep_snapshots": 3, "from_snapshot": null, "hang_s": 900.0, "save_s": 120.0, "http_host": "127.0.0.1", "http_port": 0, "http_public": false, "requests": {}, "run_as": null, "claim": null, "nodes": 1, "shard_nodes": false, "listen": "", "join": "", "site": "", "proxy": "", "alone_s": 21600.0}'
