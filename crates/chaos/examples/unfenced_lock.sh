#!/bin/sh
# Two workers take turns to write a report under a lock. This program has a deliberate mistake: the
# lock's lease can expire, and the other worker can acquire the lock, before the put is applied.
#
#   kvraft chaos --seed 0 --faults expire-lease -- crates/chaos/examples/unfenced_lock.sh

work() {
    for turn in 1 2 3 4; do
        until kvraft lock locks/report --ttl 2 --keep-running-when-lost -- \
            kvraft put report "$1, turn $turn" >/dev/null; do
            sleep 1
        done
    done
}

work ann &
work bob &
wait
