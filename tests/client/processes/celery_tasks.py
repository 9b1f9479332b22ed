"""A Celery application that queues 20 increments for itself, with the current directory as its broker."""

from celery import Celery, signals

from tests.client.processes.application import add_one, client

app = Celery(broker="filesystem://")
app.conf.broker_transport_options = {"data_folder_in": ".", "data_folder_out": ".", "polling_interval": 0.05}
app.conf.worker_prefetch_multiplier = 0  # no limit on prefetched tasks


@app.task
def increment():
    client.update("counter", add_one)


@signals.worker_ready.connect
def queue_tasks(**_):
    for _ in range(20):
        increment.delay()
