"""Takes the README's picture of the playground: `python -m tests.playground.screenshot`."""

from playground.lessons import solution
from playground.rules import Rule
from tests.browser import chromium, page_failing_on_errors
from tests.docs.pages import ROOT
from tests.playground.site import serving_playground, wait_until_started


def main() -> None:
    options = {"viewport": {"width": 1366, "height": 730}, "device_scale_factor": 1.5}
    with serving_playground() as url, chromium() as browser, page_failing_on_errors(browser, **options) as page:
        # The last move only adds heartbeats to the picture: both values are chosen before it.
        page.goto(f"{url}#lesson=promises&moves={','.join(solution(Rule.PROMISES)[:-1])}")
        wait_until_started(page)
        page.screenshot(path=ROOT / "docs/images/playground.png")


if __name__ == "__main__":
    main()
