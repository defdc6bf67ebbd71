package metadata

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"reflect"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

func backupFile(t testing.TB, h BackupHeader, v *View) []byte {
	var file bytes.Buffer
	testkit.Check(t, EncodeBackup(&file, h, v))
	return file.Bytes()
}

func TestBackupFileHasEverythingButTokens(t *testing.T) {
	v := busy(t, 300).View()
	before := hashOf(v)
	want := BackupHeader{
		Epoch: block.MetadataEpoch{Number: 2, ID: block.UUID{7}}, Node: "n1", CreatedAt: time.Unix(1e9, 0).UTC(), Voters: []string{"n1"}, Confirmed: true,
	}
	header, got, err := DecodeBackup(backupFile(t, want, v))
	switch {
	case err != nil:
		t.Fatal(err)
	case v.AttachmentCount() == 0:
		t.Fatal("the state has no attachment to leave out")
	case !reflect.DeepEqual(header, want):
		t.Errorf("header %+v, want %+v", header, want)
	case got.AttachmentCount() > 0 || len(got.Security().GetTokens()) > 0:
		t.Error("the backup has tokens")
	case got.VolumeCount() != v.VolumeCount() || hashOf(got) != hashOf(withoutTokens(v)):
		t.Error("the backup differs from the state")
	case hashOf(v) != before:
		t.Error("the backup changed the state")
	}
}

func TestDamagedBackupFiles(t *testing.T) {
	file := backupFile(t, BackupHeader{}, busy(t, 20).View())
	for i := range file {
		want := block.ErrCorrupt
		if i < backupPrefix-4 { // the magic and the version
			want = block.ErrFormat
		}
		flipped := slices.Clone(file)
		flipped[i] ^= 2
		if _, _, err := DecodeBackup(flipped); !errors.Is(err, want) {
			t.Fatalf("byte %d changed: %v, want %v", i, err, want)
		}
		if _, _, err := DecodeBackup(file[:i]); err == nil {
			t.Fatalf("accepted the first %d bytes", i)
		}
	}
}

// FuzzDecodeBackup adds the checksum itself, so that the fuzzer reaches the code behind it.
func FuzzDecodeBackup(f *testing.F) {
	file := backupFile(f, BackupHeader{Node: "n1"}, busy(f, 20).View())
	f.Add(file[:len(file)-sha256.Size])
	f.Add([]byte(backupMagic + "\x00\x00\x00\x01\xff\xff\xff\xff"))
	f.Fuzz(func(t *testing.T, body []byte) {
		sum := sha256.Sum256(body)
		_, v, err := DecodeBackup(slices.Concat(body, sum[:]))
		if err == nil {
			err = Check(v)
		} else if errors.Is(err, block.ErrFormat) || errors.Is(err, block.ErrCorrupt) {
			return
		}
		testkit.Check(t, err)
	})
}
