"""`make screenshots`: takes the web UI's picture in docs/images, during a rollout on real containerds. Needs root."""

import argparse
import sys
from functools import partial
from pathlib import Path

from demo.lab import cluster, finish, roll_out
from demo.loopback import say
from lab.browser import Browser
from lab.waiting import wait_until

#: The picture is this wide, in CSS pixels. It has more pixels than that, so that it is sharp.
WIDTH, SCALE = 1200, 1.5


def take(browser: Browser, path: Path, until: str) -> None:
    """Save the page from its top to the end of the last element that matches the selector `until`."""
    bottom = "return [...document.querySelectorAll(arguments[0])].at(-1).getBoundingClientRect().bottom"
    clip = {"x": 0, "y": 0, "width": WIDTH, "height": round(browser.run(bottom, until)) + 20, "scale": 1}
    path.write_bytes(browser.screenshot(clip=clip))
    say(f"picture  {path}, {path.stat().st_size // 1000} kB")


def is_half_done(browser: Browser, nodes: int) -> bool:
    shares = [int(text[:-1]) for text in browser.texts(".row .state") if text.endswith("%")]
    return len(shares) == nodes and sum(shares) > 45 * nodes


def main(arguments: list[str]) -> None:
    parser = argparse.ArgumentParser(prog="make screenshots", description=__doc__)
    parser.add_argument("--nodes", type=int, default=16, help="default: 16")
    parser.add_argument("--to", type=Path, default=Path("docs/images"), help="default: docs/images")
    given = parser.parse_args(arguments)
    with cluster(given.nodes, 17951) as (lab, url), Browser() as browser:
        nodes = list(lab.nodes.values())
        browser.set_viewport(WIDTH, 1200, scale=SCALE)
        finish(roll_out(lab, "library/redis:7.4", nodes[::2], (29, 3, 14)))
        finish(roll_out(lab, "shop/checkout:1.8", nodes, (19, 8, 12)))
        browser.driver.get(url)
        calls = roll_out(lab, "shop/web:2.4", nodes)
        wait_until("the rollout is half done", partial(is_half_done, browser, len(nodes)), timeout_s=60)
        take(browser, given.to / "page-rollout.png", ".rollout")
        finish(calls)


if __name__ == "__main__":
    main(sys.argv[1:])
