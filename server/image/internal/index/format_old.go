package index

import "slices"

// This file has all the rules for versions 1 and 2 of head.idx. Their records are those of version
// 3. Each header write replaces one slot by version 3, so a file may mix the versions.

// upgradeHeader returns a header's page of version 1 or 2 with the extension area of version 3. It
// returns nil if the old area is damaged.
func upgradeHeader(old []byte, version uint32) []byte {
	if version == 2 && le.Uint32(old[headerSector:]) != extensionCRC(old) { // version 1 has no such CRC
		return nil
	}
	p := slices.Clone(old[:PageSize])
	clear(p[headerSums:]) // neither version has a chain
	if version == 2 {     // an image got it together with checksums
		le.PutUint32(p[headerSums:], 1)
	}
	le.PutUint32(p[headerSector:], extensionCRC(p))
	return p
}
