"""A Django site with one view that queries its database, and one that keeps a blocking client."""

import os

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path

from aspen.client import SyncClient

settings.configure(
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["*"],
    INSTALLED_APPS=["django.contrib.contenttypes"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.sqlite3"}},
    MIGRATION_MODULES={"contenttypes": None},
)
application = get_wsgi_application()
clients = []


def query(request):
    from django.contrib.contenttypes.models import ContentType
    from django.core.management import call_command

    call_command("migrate", run_syncdb=True, verbosity=0)
    return HttpResponse(ContentType.objects.filter(model="contenttype").count())


def keep_a_client(request):
    clients.append(SyncClient(os.environ["ASPEN_ADDR"]))
    return HttpResponse(clients[-1].increment("django/clients"))


urlpatterns = [path("query", query), path("client", keep_a_client)]
