"""IMDb and CIFAR in their real file formats, and the models that the papers train on them."""

import hashlib
from pathlib import Path

import pytest
import torch
from generated_data import make_reviews, write_cifar, write_imdb

import minilayup as lu
from minilayup.data import imdb
from minilayup.errors import DataError


def write_folder(folder, files, encoding="utf-8"):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text, encoding=encoding)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_archive_and_extracted_folder_give_the_same_tensors(tmp_path, encoding):
    write_imdb(tmp_path, dict(reversed(make_reviews().items())))
    write_folder(tmp_path / "extracted", make_reviews(), encoding)
    torch.testing.assert_close(imdb.load_imdb(tmp_path), imdb.load_imdb(tmp_path / "extracted"))
    assert imdb.load_imdb(tmp_path)[0][1].tolist() == [0] * 8 + [1] * 8


def test_vocabulary_comes_from_the_training_set(tmp_path):
    texts = {"train/neg": "Bad, BAD<br />film", "train/pos": "film " * 300, "test/neg": "new bad", "test/pos": ""}
    write_imdb(tmp_path, {f"aclImdb/{name}/0_1.txt": text for name, text in texts.items()})
    (train, _), (test, _) = imdb.load_imdb(tmp_path)
    film, bad = 2, 3
    assert train[0, :4].tolist() == [bad, bad, film, imdb.PADDING]
    assert train[1].tolist() == [film] * imdb.LENGTH
    assert test[:, :3].tolist() == [[imdb.UNKNOWN, bad, imdb.PADDING], [imdb.PADDING] * 3]


def test_missing_incomplete_and_corrupt_data_name_the_cause(tmp_path):
    with pytest.raises(DataError, match="download=True"):
        imdb.load_imdb(tmp_path)
    write_imdb(tmp_path, {name: text for name, text in make_reviews().items() if "test/pos" not in name})
    with pytest.raises(DataError, match="no reviews in test/pos"):
        imdb.load_imdb(tmp_path)
    archive = tmp_path / imdb.ARCHIVE
    archive.write_bytes(archive.read_bytes()[:300])
    with pytest.raises(DataError, match="cannot be read"):
        imdb.load_imdb(tmp_path)
    write_folder(tmp_path, make_reviews(), "utf-16")
    with pytest.raises(DataError, match=r"\.txt \(UnicodeDecodeError"):
        imdb.load_imdb(tmp_path)


def test_download_is_checked_before_it_becomes_the_archive(tmp_path, monkeypatch):
    write_imdb(tmp_path)
    content = (tmp_path / imdb.ARCHIVE).read_bytes()
    monkeypatch.setattr("torchvision.datasets.utils._get_redirect_url", lambda url, **_: url)
    monkeypatch.setattr("torchvision.datasets.utils._urlretrieve", lambda url, path: Path(path).write_bytes(content))
    with pytest.raises(DataError, match="Cannot download"):
        imdb.load_imdb(tmp_path / "data", download=True)
    assert not (tmp_path / "data" / imdb.ARCHIVE).exists()

    monkeypatch.setattr(imdb, "MD5", hashlib.md5(content).hexdigest())
    assert len(imdb.load_imdb(tmp_path / "data", download=True)[0][0]) == 16


def test_lstm_ignores_padding():
    model = lu.models.lstm(vocabulary=9, width=4)
    torch.testing.assert_close(model(torch.tensor([[3, 4, 0, 0]])), model(torch.tensor([[3, 4]])))
    assert model(torch.zeros(1, 3, dtype=torch.int32)).isfinite().all()


def test_lstm_learns_sentiment_with_layup(tmp_path):
    write_imdb(tmp_path)
    task = lu.tasks.imdb("small-lstm", folder=tmp_path)
    options = {"batch_size": 4, "rule": lu.rules.AdamW(0.05), "engine": "virtual", "evaluate_every": 999}
    assert lu.train(task, lu.LayUp(2), samples=96, progress=False, **options).score == 1


@pytest.mark.parametrize("classes", [10, 100])
def test_cifar_files_load_for_resnet50(tmp_path, monkeypatch, classes):
    write_cifar(tmp_path, monkeypatch, classes)
    task = lu.tasks.by_name[f"cifar{classes}"]("resnet50", folder=tmp_path)
    images, _ = task.batch(torch.arange(2), torch.device("cpu"), 0, 0)
    with torch.device("meta"):
        model = task.model()
    assert model(images.to("meta")).shape == (2, classes)
    assert sum(map(torch.numel, model.parameters())) == 23_500_352 + 2049 * classes
