"""Which of an agent's interrupted uploads are still needed."""

from unittest.mock import Mock

from node.backup.unfinished import UploadCleaner


def test_an_upload_whose_version_names_no_digest_is_kept():
    assert UploadCleaner(Mock(), Mock(), Mock())._is_needed("not-hex")
