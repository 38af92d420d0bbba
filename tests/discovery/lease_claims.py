"""Opens the claims that the tests of the lease see on the wire."""

from discovery.errors import RemoteError
from discovery.lease_claim import Claim, SignedClaim, Verify, decode_claim, is_signed_by_holder


def open_claim(signed: SignedClaim, verify: Verify) -> Claim:
    """Returns the claim after a check of its form, name and signature. Raises RemoteError if one is wrong. `verify(pub,
    data, sig)` checks a signature."""
    claim = decode_claim(signed)
    if not is_signed_by_holder(signed, claim, verify):
        raise RemoteError("claim signed by another key")
    return claim
