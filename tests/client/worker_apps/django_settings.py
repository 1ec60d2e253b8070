"""The settings of a Django project. Its task is in `django_jobs`."""

INSTALLED_APPS = ["django_tasks"]
TASKS = {"default": {"BACKEND": "trimaran.django.TrimaranBackend", "QUEUES": ["work"]}}
