"""Which URLs are refused when they are added. Nothing is sent."""

import pytest

from aspen.cluster.notifications import worker
from aspen.cluster.notifications.sender import Job
from tests.support.receivers import SECRET

ADDRESSES = "from=aspen@example.com&to=ops@example.com"


@pytest.mark.parametrize(
    ("url", "remedy"),
    [
        (f"mailtos://aspen@example.com:{SECRET}@mail.test?{ADDRESSES}", "%40"),
        (f"mailtos://aspen@example.com:{SECRET}@mail.test", "%40"),
        (f"mailtos://aspen:{SECRET}:2@mail.test?{ADDRESSES}", "%3A"),
        (f"mailtos://aspen:{SECRET}/2@mail.test?{ADDRESSES}", "%2F"),
        (f"mailtos://aspen:{SECRET}@mail.test:465?{ADDRESSES}", "mode=ssl"),
        (f"mailtos://aspen:{SECRET}@mail.test?to=ops", "to=ADDRESS"),
        (f"mailtos://aspen:{SECRET}@mail.test?{ADDRESSES}&cc=ops", "correct its recipients"),
        (f"mailtos://aspen:{SECRET}@mail.test?too=ops@example.com", "doesn't know"),
        (f"mailtos://aspen:{SECRET}@mail.test?{ADDRESSES}&to=dev@example.com", "to=A,B"),
        (f"mailtos://aspen:{SECRET}%C3%A4@mail.test?{ADDRESSES}", "ASCII"),
        (f"mailtos://aspen:{SECRET}@mail.test:smtp?{ADDRESSES}", "HOST:PORT"),
        (f"jsons://hook.test:70000/{SECRET}", "port must be"),
        (f"jsons://aspen:{SECRET}?2@hook.test/", "%3F"),
        (f"ntfys://aspen:{SECRET}#2@ntfy.test/dns", "%23"),
        (f"ntfys://aspen:{SECRET}@ntfy.test", "HOST/TOPIC"),
        (f"ntfys://aspen:p@{SECRET}@ntfy.test/dns", "%40"),
        (f"tgram://123456789:{SECRET}/!", "correct its recipients"),
        (f"jsons://hook.test/?sig={SECRET}", "?-sig="),
        (f"jsons://hook.test/?{SECRET}", "?-sig="),
        (f"jsons://hook.test/{SECRET}?optional=yes", "hide failures"),
        (f"jira://{SECRET}?action=note", "remove `action`"),
        (f"matrixs://{SECRET}@matrix.test/#room", "e2ee=no"),
    ],
)
def test_url_that_cannot_work_is_refused_with_the_remedy(url, remedy):
    refusal = worker.run(Job(url)).failure
    assert remedy in refusal
    assert SECRET not in refusal


@pytest.mark.parametrize(
    "url",
    [
        f"mailtos://aspen%40example.com:a%3Ab@mail.test?{ADDRESSES},dev+dns@example.com&name=DNS",
        f"mailtos://mail.test:465?{ADDRESSES}&mode=ssl&user=aspen@example.com&pass=a",
        f"mailto://[::1]:25?{ADDRESSES}",
        "ntfys://tk_token@ntfy.test/dns?priority=high",
        "jsons://user:password@hook.test/a@b?-sig=a&+X-Token=b&:extra=c&method=put",
        f"https://discord.com/api/webhooks/{'1' * 18}/{'a' * 68}",
        "https://hooks.slack.com/services/T000/B000/XXXX",
        "tgram://123456789:abcdefg/-100",
        "matrixs://token@matrix.test/#room?e2ee=no",
    ],
)
def test_url_is_accepted(url):
    assert worker.run(Job(url)).failure is None
