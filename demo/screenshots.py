"""`make screenshots`: takes the web UI's picture in docs/images, during a rollout on real containerds. Needs root."""

import argparse
import sys
from pathlib import Path

from demo.lab import running_lab, start_rollout, wait_for_pulls
from demo.narration import clean_up_on_sigterm, say
from lab.browser import Browser
from lab.waiting import wait_until

#: The picture is this wide, in CSS pixels.
WIDTH = 1200
#: Pixels of the picture for each CSS pixel, so that it is sharp.
SCALE = 1.5
BOTTOM_MARGIN = 20


def save_screenshot(browser: Browser, path: Path, *, down_to: str) -> None:
    """Save the page from its top to the end of the last element that matches the CSS selector `down_to`."""
    find_bottom = "return [...document.querySelectorAll(arguments[0])].at(-1).getBoundingClientRect().bottom"
    height = round(browser.run(find_bottom, down_to)) + BOTTOM_MARGIN
    path.write_bytes(browser.screenshot(clip={"x": 0, "y": 0, "width": WIDTH, "height": height, "scale": 1}))
    say("picture", f"{path}, {path.stat().st_size // 1000} kB")


def wait_until_half_done(browser: Browser, node_count: int) -> None:
    """Wait until the page shows a running pull for each node, and their mean progress is above 45 %."""

    def read_percentages() -> list[int]:
        return [int(text.removesuffix("%")) for text in browser.texts(".row .state") if text.endswith("%")]

    wait_until(
        "the rollout is half done",
        read_percentages,
        satisfies=lambda percentages: len(percentages) == node_count and sum(percentages) > 45 * node_count,
        timeout_s=60,
    )


def main(arguments: list[str]) -> None:
    parser = argparse.ArgumentParser(prog="make screenshots", description=__doc__)
    parser.add_argument("--nodes", type=int, default=16, help="default: 16")
    parser.add_argument("--to", type=Path, default=Path("docs/images"), help="default: docs/images")
    options = parser.parse_args(arguments)
    clean_up_on_sigterm()

    with running_lab(options.nodes, web_ui_port=17951) as (lab, url), Browser() as browser:
        nodes = list(lab.nodes.values())
        browser.set_viewport(WIDTH, 1200, scale=SCALE)

        # Two earlier rollouts give the cluster a history.
        wait_for_pulls(start_rollout(lab, "library/redis:7.4", nodes[::2], layers_mb=(29, 3, 14)))
        wait_for_pulls(start_rollout(lab, "shop/checkout:1.8", nodes, layers_mb=(19, 8, 12)))

        browser.driver.get(url)
        pulls = start_rollout(lab, "shop/web:2.4", nodes)
        wait_until_half_done(browser, len(nodes))
        save_screenshot(browser, options.to / "page-rollout.png", down_to=".rollout")
        wait_for_pulls(pulls)


if __name__ == "__main__":
    main(sys.argv[1:])
