"""Debian's Chromium, for the tests of the web UI and for its screenshots. It can reach nothing but loopback."""

import base64
import json
from types import TracebackType
from typing import Any, Self

from selenium.webdriver import Chrome, ChromeOptions, ChromeService

from lab.programs import cache

_ACCESSIBILITY_CHECKER = cache() / "programs/axe-core/axe.min.js"
_CHROMIUM_FLAGS = (
    "--headless",
    "--no-sandbox",  # Chromium's sandbox refuses root
    "--disable-dev-shm-usage",
    "--disable-gpu",
    "--hide-scrollbars",
    "--disable-lcd-text",  # no coloured edges in screenshots
    "--disable-background-networking",
    "--disable-component-update",
    # Requests for loopback bypass the proxy. All others end at a closed port, without a DNS query.
    "--proxy-server=127.0.0.1:1",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.*",
)
#: The time limit of a script. It is generous, because it only has to end a script that hangs.
_SCRIPT_TIMEOUT_S = 300


class Browser:
    """One tab; use it as a context manager. Without `animations`, the page takes much less CPU time."""

    def __init__(self, *, animations: bool = False) -> None:
        options = ChromeOptions()
        options.binary_location = "/usr/bin/chromium"
        for flag in _CHROMIUM_FLAGS:
            options.add_argument(flag)
        if not animations:
            options.add_argument("--force-prefers-reduced-motion")
        options.set_capability("goog:loggingPrefs", {"browser": "ALL", "performance": "ALL"})
        # With the path of the driver, Selenium downloads nothing.
        self.driver = Chrome(options, ChromeService("/usr/bin/chromedriver"), keep_alive=False)
        self.driver.set_script_timeout(_SCRIPT_TIMEOUT_S)
        self.set_viewport(width=1280, height=800)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.driver.quit()

    def set_viewport(self, width: int, height: int, scheme: str = "light", scale: float = 1) -> None:
        """Set the size of the window, and the colour scheme: `light` or `dark`."""
        size = {"width": width, "height": height, "deviceScaleFactor": scale, "mobile": False}
        self._devtools_command("Emulation.setDeviceMetricsOverride", size)
        self._devtools_command(
            "Emulation.setEmulatedMedia", {"features": [{"name": "prefers-color-scheme", "value": scheme}]}
        )

    def run(self, script: str, *arguments: object) -> Any:
        """Run the body of a JavaScript function in the page, and return its result. A promise is awaited."""
        return self.driver.execute_script(script, *arguments)

    def texts(self, selector: str) -> list[str]:
        """Return the visible text of each element that matches, with single spaces."""
        texts = self.run("return [...document.querySelectorAll(arguments[0])].map(each => each.innerText)", selector)
        return [" ".join(text.split()) for text in texts]

    def shows(self, text: str, selector: str = "main") -> bool:
        return any(text in shown for shown in self.texts(selector))

    def screenshot(self, **options: object) -> bytes:
        """Return a PNG of the window. The options are those of the DevTools command `Page.captureScreenshot`."""
        return base64.b64decode(self._devtools_command("Page.captureScreenshot", options)["data"])

    def console_errors(self) -> list[str]:
        """Return the console's errors and warnings since the last call."""
        return [
            entry["message"] for entry in self._take_log_entries("browser") if entry["level"] in ("SEVERE", "WARNING")
        ]

    def requests(self) -> list[str]:
        """Return the URLs that the tab has requested since the last call."""
        # The message of each log entry is a JSON document, whose own field "message" is a DevTools event.
        events = (json.loads(entry["message"])["message"] for entry in self._take_log_entries("performance"))
        requests = (event for event in events if event["method"] == "Network.requestWillBeSent")
        return [request["params"]["request"]["url"] for request in requests]

    def accessibility_violations(self) -> list[str]:
        """Return what axe-core finds serious or critical in the page's accessibility."""
        if not self.run("return 'axe' in window"):
            self.run(_ACCESSIBILITY_CHECKER.read_text())
        violations = self.run(
            "return axe.run({resultTypes: ['violations'], preload: false}).then(all => all.violations)"
        )

        descriptions = []
        for violation in violations:
            if violation["impact"] in ("serious", "critical"):
                for element in violation["nodes"]:
                    descriptions.append(f"{violation['id']}: {element['html']}: {element['failureSummary']}")
        return descriptions

    def _devtools_command(self, name: str, parameters: dict[str, Any]) -> Any:
        return self.driver.execute_cdp_cmd(name, parameters)

    def _take_log_entries(self, kind: str) -> Any:
        return self.driver.get_log(kind)
