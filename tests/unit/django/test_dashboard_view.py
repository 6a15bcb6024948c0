"""The dashboard as a view of the example project."""

from contextlib import closing

from taskmq.web import Access, Dashboard
from tests.unit.web.shop import fill, make_app


def test_dashboard_runs_as_django_view(site):
    from django.middleware.csrf import CsrfViewMiddleware
    from django.test import RequestFactory

    def access(request):
        return Access("kim", act=True) if request.native else None

    def call_view(request, path):
        middleware = CsrfViewMiddleware(lambda request: None)
        assert middleware.process_view(request, dashboard.django, (), {}) is None
        return dashboard.django(request, path=path)

    factory = RequestFactory(headers={"host": "localhost"})
    with make_app() as app, closing(Dashboard(app, access=access)) as dashboard:
        fill(app)
        page = call_view(factory.get("/ops/queues/mail"), "queues/mail")
        assert b'action="/ops/do/pause_queue"' in page.content
        multipart_form = factory.post("/ops/do/pause_queue", {"queue": "mail"})
        assert call_view(multipart_form, "do/pause_queue").status_code == 415
        form = factory.post(
            "/ops/do/pause_queue",
            "queue=mail",
            content_type="application/x-www-form-urlencoded",
            headers={"sec-fetch-site": "same-origin"},
        )
        assert call_view(form, "do/pause_queue")["location"].startswith("/ops/")
