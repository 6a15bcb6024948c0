"""The events of a service's first year. Each gets the service and a customer, and its result is compared too."""

import itertools
import re
from collections import Counter

from taskmq import Debounce, Limit
from tests.system.story.service import CUSTOMERS, QUEUES

STORY = """
plan:acme basic_plan pause:crest uploads:acme uploads:bolt uploads:crest mails:bolt keyed:acme delayed:bolt
debounced:acme work show:crest resume:crest fan_out:acme album:bolt export:crest schedule:acme run_schedule:acme
limited:bolt bad_upload:acme bad_upload:crest work restore show:acme show:bolt doctor pause_limit raise_limit skip:crest
release:acme retry:bolt approve:crest work resume_limit run_now:bolt work rate:bolt uploads:bolt pause_queue mails:acme
fan_out:crest cancel:crest work pause:crest pause_handler uploads:bolt work move uploads:crest keyed:acme resume_queue
work resume_handler work erase:acme uploads:acme reset:bolt resume:crest repeat_move doctor
"""
NOT_ON_A_SERVER = {"fan_out", "album", "schedule", "run_schedule", "move", "repeat_move", "erase"}
NOT_ON_A_SERVER |= {"raise_limit", "pause_limit", "resume_limit", "pause_handler", "resume_handler"}


def configure_queues(service, customer):
    for queue in (*QUEUES, "initial"):  # a server begins with this queue, which is aging
        service.app.queue(queue).configure(on_dead="hold", order="strict")


def plan(service, customer):
    return service.app.customer(customer).configure(weight=2, max_running=3)


def rate(service, customer):
    return service.command(f"customer configure {customer} --rate 2/h")


def reset(service, customer):
    return service.command(f"customer reset {customer}")


def basic_plan(service, customer):
    service.app.queue("default").configure(partition_max_running=2, partition_rate="500/h")


def uploads(service, customer):
    for order in (0, 1, 0, 1):
        service.enqueue(customer, f"order{order}", ordered_by=f"{customer}/{order}")


def bad_upload(service, customer):
    for text in ("order0bad", "order0"):
        service.enqueue(customer, text, ordered_by=f"{customer}/0")


def mails(service, customer):
    for priority, text in enumerate(("news", "bad", "password")):
        service.enqueue(customer, text, queue="mail", priority=priority)


def keyed(service, customer):
    job = service.job.using(partition=customer, key=customer)
    return len({job.enqueue(f"{customer}/keyed").id for _ in range(2)})


def debounced(service, customer):
    for _ in range(2):
        service.enqueue(customer, "index", debounce=Debounce(customer, wait="1h", max_wait="2h"))


def delayed(service, customer):
    service.enqueue(customer, "later", delay="1h")


def run_now(service, customer):
    return [service.app.handle(task.id).run_now() for task in service.tasks(partition=customer, state="SCHEDULED")]


def fan_out(service, customer):
    job = service.job.using(ordered_by=f"{customer}/1")
    parts = [job.step(service.new_label(f"{customer}/step")) for _ in range(2)]
    service.app.start(service.total.step(service.new_label(f"{customer}/sum"), parts), partition=customer)


def album(service, customer):
    service.album.using(partition=customer).enqueue(service.new_label(f"{customer}/album"))


def export(service, customer):
    service.export.using(partition=customer).enqueue(service.new_label(f"{customer}/export"))


def approve(service, customer):
    for task in service.unfinished_tasks(partition=customer, handler="export"):
        service.app.handle(task.id).send("approval", True)


def schedule(service, customer):
    message = service.job.using(partition=customer).message(f"{customer}/report")
    service.app.schedule(customer, message, cron="0 3 29 2 *")


def run_schedule(service, customer):
    return service.command(f"schedule run {customer}")[0], service.app.schedule(customer).info().status


def limited(service, customer):
    for _ in range(3):
        service.enqueue(customer, "crm", limit=Limit("crm", 1, rate="2/h"))


def raise_limit(service, customer):
    return service.command("limit configure crm --rate 9000/s")


def pause_limit(service, customer):
    return service.command("limit pause crm")


def resume_limit(service, customer):
    return service.command("limit resume crm")


def pause_handler(service, customer):
    return service.command("handler pause job")


def resume_handler(service, customer):
    return service.command("handler resume job")


def pause(service, customer):
    return service.command(f"customer pause {customer}")


def resume(service, customer):
    return service.command(f"customer resume {customer}")


def pause_queue(service, customer):
    return service.command("queue pause mail")


def resume_queue(service, customer):
    return service.command("queue resume mail")


def release(service, customer):
    service.is_fixed = True
    return service.app.partition("default", customer).release()


def skip(service, customer):
    order = service.app.partition("default", f"!{customer}/0")
    return getattr(order.info(), "held_by", None) and order.skip_head()


def cancel(service, customer):
    return service.app.tasks(partition=customer, queue="default").cancel_all()


def retry(service, customer):
    return service.app.tasks(partition=customer, state="FAILED").retry_all()


def show(service, customer):
    exit_code, _ = service.command(f"customer show {customer} --json")
    return exit_code, [service.app.why(task.id) for task in service.unfinished_tasks(partition=customer)[:4]]


def doctor(service, customer):
    return sorted(text for text in map(str, service.app.doctor()) if re.search("default|mail|crm", text))


def erase(service, customer):
    erasure = service.app.customer(customer).erase()
    remaining_labels = [label for label in map(service.label_of, service.tasks()) if customer in label]
    if remaining_labels and not erasure.remaining:
        service.faults.append(f"the erasure has left {remaining_labels}")
    return erasure


def work(service, customer):
    earlier_count = len(service.completed_labels)
    for queue in QUEUES:
        with service.app.worker(queues=[queue], pool="threads", concurrency=1, prefetch=0) as worker:
            if not worker.drain(60):
                service.faults.append(f"the queue {queue} does not drain")
    return service.completed_labels[earlier_count:]


def restore(service, customer):
    """Back up, restore and migrate. The other stores are compared with one that has skipped this."""
    if service.location.restore is not None:
        service.location.restore()
        assert service.command("migrate up")[0] == 0


def move(service, customer):
    settings, source = service.settings(), service.location
    service.earlier_locations.append(source)
    service.location = service.create_store()
    output = service.command(f"move --from {source.url} --to {service.location.url}")
    with service.open():
        if service.settings() != settings:
            service.faults.append(f"the move has changed {settings} to {service.settings()}")
    return output


def repeat_move(service, customer):
    settings = service.settings()
    for source in service.earlier_locations:
        service.command(f"move --from {source.url} --to {service.location.url}")
    if service.settings() != settings:
        service.faults.append(f"a repeated move has changed {settings} to {service.settings()}")


def finish(service, customer):
    """Remove every obstacle, first in the store before a move. Then every task must end, once and in sequence."""
    last_location = service.location
    for location in (*service.earlier_locations, last_location):
        service.location = location
        with service.open():
            _finish_tasks(service)
            if location != last_location:
                service.command(f"move --from {location.url} --to {last_location.url}")
    labels = service.completed_labels
    service.faults += [f"{label} ran twice" for label, count in Counter(labels).items() if count > 1 and "#" in label]
    for prefix in (f"{name}/order{order}#" for name in CUSTOMERS for order in (0, 1)):
        if (sequence := [label for label in labels if label.startswith(prefix)]) != sorted(sequence):
            service.faults.append(f"an order ran out of sequence: {sequence}")


def _finish_tasks(service):
    for queue in QUEUES:
        service.app.queue(queue).resume()
    if not service.uses_server_subset:
        resume_limit(service, "")
        raise_limit(service, "")
    for _ in range(4):
        if service.unfinished_tasks():
            for step, customer in itertools.product((reset, resume, release, run_now, approve), CUSTOMERS):
                step(service, customer)
            work(service, "")
    for task in service.unfinished_tasks():
        if not (service.uses_server_subset and task.limit):  # a server has no command to raise a limit
            service.faults.append(f"a task never ends: {service.app.why(task.id)}")
