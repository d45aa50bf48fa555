"""What a syncer's event log, the tape of a run, is good for: replay.py makes every version again, rounds.py explains a
round."""
