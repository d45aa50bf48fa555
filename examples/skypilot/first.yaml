# The first site of a run, which also has the syncer. docs/guides/sites.md has the commands. It has not run in a cloud.
name: first

resources:
  accelerators: H100:2
  ports: 29410
  autostop:  # A stopped machine keeps its disk, with the model and all that the run needs to continue.
    idle_minutes: 10

workdir: .  # It has your script and its requirements.txt.

file_mounts:
  ~/wheelhouse: ~/diloco/wheelhouse  # `make wheel` has left the wheel there.

envs:
  LEARNERS: 2
  SCRIPT: train.py

setup: |
  uv venv --allow-existing --python 3.11 ~/env  # This must be the wheel's version of Python.
  uv pip install --python ~/env ~/wheelhouse/diloco-*.whl -r requirements.txt

# The machine does not know its public address, so each other site is told that address when it is started.
run: |
  ~/env/bin/diloco launch --listen 127.0.0.1:29410 --bind 0.0.0.0:29410 --learners $LEARNERS --out ~/run $SCRIPT
