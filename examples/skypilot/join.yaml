# A further site on a spot machine in any cloud. As a managed job it is started again after a preemption, and its machine is
# deleted when the run has ended. docs/guides/sites.md has the commands. It has not run in a cloud.
resources:
  accelerators: H100:2
  use_spot: true

workdir: .

file_mounts:
  ~/wheelhouse: ~/diloco/wheelhouse
  ~/site.invite: ~/invitations/${SITE}.invite  # It is outside the workdir, so that no site gets another's key.

envs:
  SITE:  # These two have no default.
  SYNCER:
  LEARNERS: 2
  SCRIPT: train.py

setup: |
  uv venv --allow-existing --python 3.11 ~/env
  uv pip install --python ~/env ~/wheelhouse/diloco-*.whl -r requirements.txt
  chmod 600 ~/site.invite

run: |
  ~/env/bin/diloco launch --join ~/site.invite --syncer $SYNCER --learners $LEARNERS --out ~/run $SCRIPT
