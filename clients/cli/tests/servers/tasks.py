"""The application that Celery runs. CELERY_BROKER_URL names the broker."""

from celery import Celery
from work import work

app = Celery()
app.task(work, name="work")
