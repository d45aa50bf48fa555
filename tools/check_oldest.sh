#!/usr/bin/env bash
# `tools/check_oldest.sh [all] [ARGUMENT ...]` tests the integrations with the oldest frameworks that they support.
# It lays those of tests/oldest.txt over the packages of .venv, in build/oldest. By default it runs one unchanged script of each
# framework and the cases in which the versions differ. With `all` it runs the whole table of scripts, TRL's, and the tests of join().
set -euo pipefail
cd "$(dirname "$0")/.."
tools/setup.sh test
python=.venv/bin/python
packages=$PWD/build/oldest
if ! cmp -s tests/oldest.txt "$packages/oldest.txt"; then
  rm -rf "$packages"
  $python -m pip install -q --disable-pip-version-check --no-compile --no-deps --target "$packages" -r tests/oldest.txt
  cp tests/oldest.txt "$packages"
fi

tests=tests/python/integrations
scripts=$tests/test_unchanged_scripts.py
if [ "${1:-}" = all ]; then
  shift
  selection=(
    $tests/test_{framework_versions,scripts_checkpoints,integration_transformers,integration_lightning,integration_loops}.py
    "$scripts::test_"{two_learners_leave_what_the_script_leaves_alone,one_learner_has_the_rates_of_the_script}
    "$scripts::test_"{a_script_for_one_gpu_has_its_learners_gpu_and_a_bare_model,a_second_learners_patience_does_not_end_the_run}
    "$tests/test_launch_trainer.py::test_"{trls_scripts_survive_a_kill,grpo_keeps_the_copies_of_a_prompt_in_one_island"[False]"}
  )
else
  selection=(
    $tests/test_framework_versions.py
    "$scripts::test_two_learners_leave_what_the_script_leaves_alone["{trainer,lightning,accelerate}"]"
    "$scripts::test_a_script_for_one_gpu_has_its_learners_gpu_and_a_bare_model"
    "$scripts::test_a_second_learner_ends_the_run_once_the_first_is_given_up[lightning]"
    $tests/test_integration_transformers.py
  )
fi
unset PYTHONDONTWRITEBYTECODE
# The newer packages name plugins of pytest that the older ones lack.
PYTHONPATH=$packages PYTEST_DISABLE_PLUGIN_AUTOLOAD=1 $python -m pytest -q -p pytest_timeout -p xdist.plugin "${selection[@]}" "$@"
