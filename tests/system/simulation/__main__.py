"""Run real workers in a deterministic simulation, and check every promise.

python -m tests.system.simulation                         new seeds on memory for a minute
python -m tests.system.simulation --minutes 30 --store redis
python -m tests.system.simulation --seeds 0-99            these seeds
python -m tests.system.simulation --seeds 17 -v           one seed with its whole history and the workers' log
python -m tests.system.simulation --programs              generated long tasks, which must follow the replay rule
python -m tests.system.simulation --floods                orders whose tasks become due or runnable in a flood
python -m tests.system.simulation --inbox                 orders whose tasks arrive as inbox rows and as calls
python -m tests.system.simulation --jobs                  jobs that are stopped or retried at any level
python -m tests.system.simulation --outages               orders that fail, with expiries, alarms and bulk actions
python -m tests.system.simulation --plans                 paid calls under changing plans, with a meter outside taskmq
python -m tests.system.simulation --operation cancel      fail the n-th store call of these operations, for every n
"""

import argparse
import gc
import itertools
import os
import random
import sys
import time
from collections.abc import Iterator

from tests.system.simulation import instrumentation


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.system.simulation",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--store", choices=("memory", "sqlite", "redis", "postgresql"), default="memory")
    parser.add_argument("--seeds", help="seeds and ranges, such as 3,10-19; by default, new ones")
    parser.add_argument("--minutes", type=float, default=1, help="how long to run new seeds")
    parser.add_argument("--count", type=int, help="how many new seeds to run, however long that takes")
    parser.add_argument("--conditions", choices=("calm", "outages", "crashes"), help="by default, the seed's choice")
    parser.add_argument("--features", default="", help="the features of most tasks, such as Child,Cancellation")
    parser.add_argument("--programs", action="store_true", help="run generated long tasks instead of features")
    parser.add_argument("--floods", action="store_true", help="run floods of due tasks and steps instead of features")
    parser.add_argument("--inbox", action="store_true", help="run inbox rows and calls instead of features")
    parser.add_argument("--jobs", action="store_true", help="run jobs of steps and children instead of features")
    parser.add_argument("--outages", action="store_true", help="run orders that fail instead of features")
    parser.add_argument("--plans", action="store_true", help="run paid calls under plans instead of features")
    parser.add_argument("--promise", help="report only this promise")
    parser.add_argument("--operation", metavar="PREFIX", help="an operation of operations.py, or all")
    parser.add_argument("--call", metavar="N:KIND", help="with --operation, fail only this call")
    parser.add_argument("-x", "--exit-first", action="store_true", help="stop at the first broken promise")
    parser.add_argument("--digests", action="store_true", help="print a hash of each run's history")
    parser.add_argument("-v", "--verbose", action="store_true", help="print each run's history and log")
    return parser.parse_args()


def select_seeds(options: argparse.Namespace) -> Iterator[int]:
    if options.seeds:
        for part in options.seeds.split(","):
            first, _, last = part.partition("-")
            yield from range(int(first), int(last or first) + 1)
        return
    first, deadline = random.randrange(10**6, 10**9), time.monotonic() + 60 * options.minutes
    print(f"new seeds from {first}", flush=True)
    if options.count:
        yield from range(first, first + options.count)
    else:
        yield from itertools.takewhile(lambda _: time.monotonic() < deadline, itertools.count(first))


def main() -> int:
    options = parse_arguments()
    if os.environ.get("PYTHONHASHSEED") != "0":  # the order of a set of strings must be the same in every run
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})
    gc.disable()  # the imports create many objects and no garbage
    instrumentation.install()
    from tests.system.simulation import operations, promises, seeds
    from tests.system.simulation.features import FEATURES
    from tests.system.simulation.scenario import (
        scenario_of,
        with_floods,
        with_inbox,
        with_jobs,
        with_outages,
        with_plans,
        with_programs,
    )

    features = [name for name in options.features.split(",") if name]
    for name in sorted(set(features) - set(FEATURES)):
        sys.exit(f"unknown feature {name}: choose from {', '.join(FEATURES)}")
    if options.promise not in (None, *promises.CHECKS):
        sys.exit(f"unknown promise {options.promise}: choose from {', '.join(promises.CHECKS)}")
    focus = "".join(f"--{name} {value} " for name in ("conditions", "features") if (value := getattr(options, name)))
    seeds.preload(options.store)

    def run(scenario):
        return seeds.run_in_fork(scenario, options.store, options.promise, verbose=options.verbose)

    if options.operation:
        runs = operations.fail_each_call(options.operation, options.call, options.store, run)
    else:
        scenarios = (scenario_of(seed, options.store, options.conditions, features) for seed in select_seeds(options))
        if options.programs:
            focus, scenarios = f"{focus}--programs ", map(with_programs, scenarios)
        if options.floods:
            focus, scenarios = f"{focus}--floods ", map(with_floods, scenarios)
        if options.inbox:
            focus, scenarios = f"{focus}--inbox ", map(with_inbox, scenarios)
        if options.outages:
            focus, scenarios = f"{focus}--outages ", map(with_outages, scenarios)
        if options.plans:
            focus, scenarios = f"{focus}--plans ", map(with_plans, scenarios)
        if options.jobs:
            focus, scenarios = f"{focus}--jobs ", map(with_jobs, scenarios)
        runs = ((f"{focus}--seeds {scenario.seed}", run(scenario)) for scenario in scenarios)
    results = []
    for arguments, result in runs:
        results.append(result)
        if options.digests:
            print(arguments, result.digest)
        if result.violations:
            print(
                f"FAILED: python -m tests.system.simulation --store {options.store} {arguments} -v\n{result.report}\n"
            )
            if options.exit_first:
                break
    failed_count = sum(bool(result.violations) for result in results)
    cpu_times = [result.cpu_seconds for result in results] or [0.0]
    print(
        f"{len(results)} runs on {options.store}, {failed_count} with a broken promise; "
        f"{sum(result.start_count for result in results)} starts; "
        f"{sum(result.simulated_seconds for result in results):,.0f} simulated seconds; "
        f"CPU time of a run: mean {sum(cpu_times) / len(cpu_times):.2f} s, maximum {max(cpu_times):.2f} s"
    )
    return int(failed_count > 0 or not results)


if __name__ == "__main__":
    sys.exit(main())
