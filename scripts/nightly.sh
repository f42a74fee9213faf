#!/usr/bin/env bash
# The nightly tier (`make test-nightly`). It needs root. Every stage runs even if an earlier one has failed, and writes
# its output to build/nightly/STAGE.log.
#
#   nightly.sh [SEED]    without a seed, it picks a new one
set -uo pipefail
cd "$(dirname "$0")/.."

seed=${1:-$((RANDOM * 32768 + RANDOM + 1))}
logs=build/nightly
results=$logs/results.txt
mkdir -p $logs
: >$results
echo "The seed is $seed. To repeat this run: make test-nightly SEED=$seed"

# stage NAME COMMAND… runs a command, and adds a line to the results.
stage() {
  local name=$1 start=$SECONDS result=passed
  shift
  echo "$name: started, see $logs/$name.log"
  "$@" >"$logs/$name.log" 2>&1 </dev/null || result=FAILED
  if grep -q '^NOT CHECKED' "$logs/$name.log"; then
    result=$(grep -m 1 '^NOT CHECKED' "$logs/$name.log")
  fi
  local took=$((SECONDS - start))
  printf '%-16s %3d:%02d  %s\n' "$name" $((took / 60)) $((took % 60)) "$result" | tee -a $results
}

# Runs a command with a loopback interface of its own, so that its ports can't collide with those of other stages.
isolated() {
  unshare --net sh -c 'ip link set lo up && exec "$@"' sh "$@"
}

# These stages mostly wait or don't depend on timing, so they run beside each other. The soak test needs 46 minutes
# to judge the growth of memory.
stage soak isolated make soak SECONDS=2760 ARGS="--seed $seed" &
stage lost-disks isolated make lost-disks ARGS="--seed $seed" &
{
  stage mutations nice -n 19 make mutants
  stage simulator nice -n 19 make sim START="$seed"
} &
background=$!
stage programs scripts/nightly-programs.sh
stage audit make audit
stage lowest make lowest

options="--nightly --seed $seed --strict-skips"
coverage="--cov=aspen --cov-report=term:skip-covered --cov-report=html:$logs/coverage"
stage source-tests make test ARGS="$options $coverage -m 'source or not (slow or nightly)'"

# The tests of real processes have deadlines, so only the stages with the lowest priority go on beside them.
for job in $(jobs -p); do
  [[ $job == "$background" ]] || wait "$job"
done
stage wheel make wheel
# This stage reuses the compiled modules, and leaves the Debian package that the next one tests.
stage release make release PRIVATE_DOCKER=1
stage wheel-tests make test-installed ARGS="$options -m '(slow or nightly) and not source'"
stage containers make test-containers
wait

echo
echo "Results for seed $seed, after $((SECONDS / 60)) minutes:"
cat $results
echo "In-process tests cover $(awk '$1 == "TOTAL" { print $NF }' $logs/source-tests.log) of the source: $logs/coverage/index.html"
! grep -q 'FAILED$' $results
