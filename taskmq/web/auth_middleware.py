"""A dashboard with somebody at its door, who asks those that are not known yet."""

from __future__ import annotations

from taskmq._protocol.metrics_auth import may_scrape
from taskmq.web.dashboard import Dashboard
from taskmq.web.http import Refused, Request, Response
from taskmq.web.rendering import static
from taskmq.web.signin import SignIn, meant_here


class Door:
    """Lets people in who are known, and answers the others."""

    def __init__(self, dashboard: Dashboard, sign_in: SignIn, metrics_token: str | None = None) -> None:
        self._dashboard = dashboard
        self._sign_in = sign_in
        self._token = metrics_token

    def answer(self, request: Request) -> Response:
        """The dashboard's answer, or the question who somebody is."""
        if request.path == "/metrics":
            client = request.client if meant_here(request) else None
            if may_scrape(client, request.headers.get, self._token):
                return self._dashboard.metrics()
        if static(request.path) is not None or self._sign_in.access(request) is not None:
            return self._dashboard.answer(request)
        renderer = self._dashboard.renderer
        try:
            made = self._sign_in.answer(request)
        except Refused as refused:
            made = renderer.refusal(request, refused)
        if not isinstance(made, Response):
            status = 403 if made else 401
            made = Response(status=status, body=renderer.plain(request, "signin.html", "Sign in", error=made))
        return made
