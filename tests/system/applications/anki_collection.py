"""Anki has a collation of its own, in indexes and in the keys of tables without a rowid."""

from pathlib import Path

from harness import main, run
from outbox import ExternalOutbox
from twins import ReadOnlyOutbox


class AnkiOutbox(ExternalOutbox):
    def query(self, sql, *parameters):
        with self._connected():
            self._connection.create_collation("unicase", compare_without_case)
            return super().query(sql, *parameters)


class ReadOnlyAnkiOutbox(AnkiOutbox, ReadOnlyOutbox):
    pass


def compare_without_case(one, other):
    return (one.casefold() > other.casefold()) - (one.casefold() < other.casefold())


def capture_from(programs):
    collection = Path("collection.anki2").absolute()

    def study(label):
        run(Path(programs) / "python", Path(__file__).with_name("anki_session.py"), collection, label)

    study("before")
    outboxd = AnkiOutbox(collection)
    outboxd.daemon.start()
    outboxd.assert_replicated()
    for label in ("Étude", "later"):
        study(label)
        outboxd.assert_replicated()
    assert len(outboxd.reader.rows["notes"]) == 45
    outboxd.assert_healthy()


def read_only(programs):
    outboxd = ReadOnlyAnkiOutbox("collection.anki2")

    def study(folder, label):
        script = Path(__file__).with_name("anki_reopening.py")
        return run(Path(programs) / "python", script, folder / outboxd.name, label).stdout

    outboxd.daemon.start()
    for label in ("first", "Étude"):
        outboxd.assert_like_twin(study, label)
    assert len(outboxd.reader.rows["notes"]) == 60
    outboxd.finish()


main(capture_from, read_only)
