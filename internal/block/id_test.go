package block

import (
	"errors"
	"strings"
	"testing"
)

// Ids are file names, so a UUID must have only one text.
func TestParseUUIDAcceptsOnlyTheCanonicalForm(t *testing.T) {
	const canonical = "6ba7b810-9dad-41d1-80b4-00c04fd430c8"
	if u, err := ParseUUID(canonical); err != nil || u.String() != canonical {
		t.Errorf("got %v, %v", u, err)
	}
	for _, s := range []string{
		"", strings.ToUpper(canonical), "urn:uuid:" + canonical, "{" + canonical + "}",
		strings.ReplaceAll(canonical, "-", ""), "../" + canonical[3:], canonical + "\n",
	} {
		if _, err := ParseUUID(s); !errors.Is(err, ErrInvalid) {
			t.Errorf("%q: got %v", s, err)
		}
	}
}
