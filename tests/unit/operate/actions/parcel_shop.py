"""An app whose jobs have an ordered step or child that fails."""

from taskmq import (
    App,
    Dead,
    Retry,
    TaskFailed,
    current,
    failed,
    optional,
)
from taskmq._jobs.endings.workflow_recovery import recover_workflows


class Shop:
    def __init__(self, store, **settings):
        self.app, self.stages = App("memory://", **settings), []
        self.app._store, self.is_fixed = store, False

        @self.app.task(name="process", ordered_by=lambda parcel, **_: parcel)
        def process(parcel: str, stage: str) -> None:
            if stage == "bad" and not self.is_fixed:
                raise Dead("no address")
            self.stages.append(stage)

        @self.app.task(name="upload")
        def upload(kind: str) -> object:
            return (
                process.step("7", "bad")
                if kind == "step"
                else current().result(current().spawn("edit", process.message("7", "bad")))
            )

        @self.app.task(name="parent", retry=Retry(max_attempts=1))
        def parent(kind: str) -> None:
            task = current()
            first = task.spawn("first", upload.message("step") if kind == "nested" else process.message("7", "bad"))
            try:
                if kind in ("refund", "nested"):
                    task.result(first)
                second = task.spawn("second", process.message("7", "next"))
                task.results([first, second] if kind == "both" else [second])
            except TaskFailed:
                if kind not in ("refund", "nested"):
                    raise
                task.result(task.spawn("refund", process.message("7", "refund")))

        self.process, self.upload, self.parent = process, upload, parent
        self.report = self.app.task(name="report")(lambda rows: len(rows))

    def start(self, kind):
        """Start a job whose first ordered step or child fails."""
        bad, following = self.process.step("7", "bad"), self.process.step("7", "next")
        if kind.startswith("child "):
            return self.parent.enqueue(kind.removeprefix("child "))
        if kind in ("refund", "nested refund"):
            bad = bad if kind == "refund" else self.upload.step("step")
            return self.app.start(bad, self.process.using(after=failed(bad)).step("7", "refund"))
        values = {
            "plain": self.report.step([bad, following]),
            "optional": self.report.step([optional(bad), optional(following)]),
            "optional value": [optional(bad)],
            "late": [bad, self.process.using(after=self.report.using(delay="1s").step([])).step("7", "next")],
        }
        return self.app.start(values[kind])

    def finish(self):
        """Run the tasks, and the checks that are due later."""
        for _ in range(2):
            self.run()
            self.app.store._clock.advance(3601)  # the longest interval between two reviews of a workflow
            recover_workflows(self.app.store)
        return self.run()

    def run(self):
        with self.app.worker(concurrency=2) as worker:
            assert worker.drain(30)
        return self.stages
