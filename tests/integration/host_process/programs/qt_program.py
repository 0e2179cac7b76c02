"""Runs Qt's loop twice. A timer sends, and a subscription's handler ends the loop through a signal."""

import sender
from PySide6.QtCore import QCoreApplication, QObject, QTimer, Signal


class Window(QObject):
    received = Signal()

    def run(self, turn):
        self.received.connect(application.quit)
        with sender.make() as own:
            own.subscribe("numbers", self.on_event)
            QTimer.singleShot(0, lambda: sender.send(own, turn))
            application.exec()

    def on_event(self, event):
        # One signal a turn: on Python 3.11, each `emit` of PySide 6.12 loses a reference to `True`.
        if event.payload[1] == sender.EVENTS - 1:
            self.received.emit()


application = QCoreApplication()
for each in ("first", "second"):
    Window().run(each)
