"""A custom receiver, tested with the conformance kit."""

import threading

import pytest

from zkfence_receivers import ABSENT, EXISTED, Action, Mark, Receiver, Reply, Request, Verdict, check_name, with_reply
from zkfence_receivers.conformance import Harness, ReceiverConformance


class Shelf:
    def __init__(self):
        self.marks, self.data, self.step = {}, {}, threading.Lock()


class MyReceiver(Receiver):
    def __init__(self, shelf):
        self.shelf = shelf

    def mark(self, resource: str) -> Mark | None:
        text = self.shelf.marks.get(check_name(resource, "resource"))
        return text and Mark.from_json(text, resource)

    def perform(self, request: Request) -> Reply:
        name, shelf = request.resource, self.shelf
        with shelf.step:
            data = shelf.data.get(name)
            decision = request.judge(self.mark(name), data_present=data is not None)
            mark = decision.mark
            if decision.verdict is Verdict.DUPLICATE:
                return Reply(existed=mark.reply == EXISTED, duplicate=True)
            if request.action is Action.WRITE:
                shelf.data[name] = request.payload
            elif request.action is Action.DELETE:
                shelf.data.pop(name, None)
                mark = with_reply(mark, request.stamp, ABSENT if data is None else EXISTED)
            if mark is not None:
                shelf.marks[name] = mark.to_json()
            return Reply(data=data, existed=data is not None)


class MyHarness(Harness):
    def __init__(self):
        self.shelf = Shelf()

    def open(self):
        return MyReceiver(self.shelf)

    def data(self, resource):
        return self.shelf.data.get(resource)

    def plant(self, resource, data):
        self.shelf.data[resource] = data


class TestMyReceiver(ReceiverConformance):
    seconds, seeds, stops = 0.2, range(2), 4

    @pytest.fixture
    def harness(self, tmp_path):
        yield MyHarness()
