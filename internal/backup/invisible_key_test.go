package backup

import (
	"encoding/json"
	"os"
	"path/filepath"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestNewRepositoryRefusesInvisibleBytes(t *testing.T) {
	target := Target{URL: t.TempDir(), Init: true}
	for _, text := range []string{testSecret + " \r\n", testSecret + "\n  \n", "\u200b" + testSecret, "\xff\xfea\x00 \x00l\x00o\x00n\x00g\x00 \x00k\x00\n\x00"} {
		target.KeyFile = writeFile(t, text)
		_, err := OpenOrCreate(t.Context(), target)
		expectError(t, err, block.ErrInvalid, "invisible bytes")
	}
	target.KeyFile = writeFile(t, "\x00\x91\r\xfe\x07\xc3\x1b\xa0\x88\xf1\x02\x9d\xe4\x7f\xb6 ")
	_, err := OpenOrCreate(t.Context(), target)
	testkit.Check(t, err)
	target.KeyFile = writeFile(t, testSecret+" \n")
	_, err = OpenOrCreate(t.Context(), target)
	expectError(t, err, block.ErrPermission, "wrong key, perhaps because of its invisible bytes")
}

func TestExistingRepositoryOpensWithInvisibleBytes(t *testing.T) {
	e := &encryption{Cost: 1, Salt: randomBytes(saltSize)}
	k, err := e.derive([]byte(testSecret + " "))
	testkit.Check(t, err)
	e.Check = k.check
	e.Checksum = e.sum()
	data, err := json.Marshal(config{Format: newestFormat, Encryption: e})
	testkit.Check(t, err)
	target := Target{URL: t.TempDir(), KeyFile: writeFile(t, testSecret+" \r\n")}
	testkit.Check(t, os.WriteFile(filepath.Join(target.URL, configKey), data, 0o600))
	_, err = OpenOrCreate(t.Context(), target)
	testkit.Check(t, err)
}
