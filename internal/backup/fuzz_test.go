package backup

import (
	"bytes"
	"encoding/json"
	"errors"
	"maps"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// FuzzEnvelope gives its input a valid checksum as well, so that it reaches the decompressor.
func FuzzEnvelope(f *testing.F) {
	plain, err := newCodec(nil)
	testkit.Check(f, err)
	encrypted, err := newCodec(&keys{cipher: make([]byte, 32), hash: make([]byte, 32)})
	testkit.Check(f, err)
	f.Add(plain.encoder.EncodeAll(bytes.Repeat([]byte("data"), 500), nil))
	f.Fuzz(func(t *testing.T, data []byte) {
		stored := append([]byte(magic), data...)
		if _, err := encrypted.open("key", bytes.Clone(stored), 4096); !isDamage(err) {
			t.Fatalf("a forged object gave %v", err)
		}
		content, err := plain.open("key", append(stored, checksum("key", stored)...), 4096)
		if len(content) > 4096 || err != nil && !isDamage(err) {
			t.Fatalf("got %d bytes and error %v", len(content), err)
		}
		for _, c := range []*codec{plain, encrypted} {
			if content, err := c.open("key", c.seal("key", data), len(data)); err != nil || !bytes.Equal(content, data) {
				t.Fatalf("the round trip gave %x, %v", content, err)
			}
		}
	})
}

func FuzzIndex(f *testing.F) {
	entries := table{0: {bytes: 1}, 1: {bytes: 4096}}
	f.Add(entries.encode())
	patched := shardIndex{entries, []patch{{entry{bytes: 2 * patchedSize}, []uint32{0, chunkBlocks}}}}
	f.Add(patched.encode())
	f.Add(checkpoint{next: 3, root: entries, shard: 2, open: shardIndex{chunks: entries}}.encode(firstFormat))
	f.Add(checkpoint{next: 3, root: entries, shard: 2, open: patched}.encode(patchFormat))
	f.Fuzz(func(t *testing.T, data []byte) {
		if parsed, err := parseTable("key", data, shardSize, testSize); err == nil && (!bytes.Equal(parsed.encode(), data) || parsed.bytes() > testSize) {
			t.Fatalf("accepted table %v", parsed)
		}
		if parsed, err := parseShard("key", data, shardSize); err == nil && !bytes.Equal(parsed.encode(), data) {
			t.Fatalf("accepted shard %v", parsed)
		}
		for format := firstFormat; format <= newestFormat; format++ {
			if parsed, err := parseCheckpoint("key", data, testSize, format); err == nil && !bytes.Equal(parsed.encode(format), data) {
				t.Fatalf("accepted checkpoint %v", parsed)
			}
		}
	})
}

func FuzzPatch(f *testing.F) {
	f.Add(sealPatch(make([]byte, 2*blockSize), []uint32{3, 7}), uint32(7))
	f.Fuzz(func(t *testing.T, content []byte, wanted uint32) {
		data, err := parsePatch("key", content, []uint32{wanted})
		if err == nil && (len(data) != 1 || len(data[0]) != blockSize) || err != nil && !isDamage(err) {
			t.Fatalf("got %d blocks and error %v", len(data), err)
		}
	})
}

func FuzzSummary(f *testing.F) {
	id := backupID{group: groupOf("volume")}
	manifest := testkit.Must(json.Marshal(record{Format: newestFormat, ID: id.String(), Chain: id.String(), Snapshot: snapshotOf(0), Root: &ref{}}))
	f.Add(testkit.Must(json.Marshal([]summarized{{id.String(), "1", manifest}})))
	f.Fuzz(func(t *testing.T, data []byte) {
		for found, k := range parseSummary(data, recordSet{{id: id, record: manifestRecord}: "1"}) {
			if found != id || k.copy.Version != "1" || k.Root == nil {
				t.Fatalf("accepted %+v", k)
			}
		}
	})
}

func FuzzRecords(f *testing.F) {
	id := backupID{group: groupOf("volume")}
	c, err := newConfig([]byte(testSecret), 1, newestFormat)
	testkit.Check(f, err)
	configuration, err := json.Marshal(c)
	testkit.Check(f, err)
	manifest, err := json.Marshal(record{Format: newestFormat, ID: id.String(), Chain: id.String(), Snapshot: snapshotOf(0), Root: &ref{}})
	testkit.Check(f, err)
	f.Add(configuration)
	f.Add(manifest)
	f.Fuzz(func(t *testing.T, data []byte) {
		rec, recordErr := parseRecord(id, manifestRecord, data)
		if recordErr == nil && (rec.Root == nil || rec.Size <= 0 || rec.Size > maxSnapshotSize) {
			t.Fatalf("accepted %+v", rec)
		}
		c, configErr := parseConfig(data)
		if configErr == nil && (c.Format > newestFormat || c.Encryption != nil && c.Encryption.Cost > maxCost) {
			t.Fatalf("accepted %+v", c)
		}
		for _, err := range []error{recordErr, configErr} {
			if err != nil && !isDamage(err) && !errors.Is(err, block.ErrFormat) {
				t.Fatal(err)
			}
		}
	})
}

func FuzzScrubRecord(f *testing.F) {
	now := time.Unix(1<<31, 0).UTC()
	f.Add(testkit.Must(json.Marshal(Scrub{BeganAt: now.Add(-9 * day), AdvancedAt: now.Add(-day), Offset: segmentSize})))
	for _, text := range []string{`{"offset":-67108864}`, `{"offset":4096}`, `{"offset":4294967296}`} {
		f.Add([]byte(text))
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		s := parseScrub(data, record{Snapshot: snapshotOf(0), StartedAt: now})
		end := s.dueUntil(testSize, DefaultScrubInterval, now)
		if s.Offset < 0 || s.Offset >= testSize || s.Offset%segmentSize != 0 || end < s.Offset || end > testSize || end%segmentSize != 0 && end != testSize {
			t.Fatalf("accepted %+v, which is due until %d", s, end)
		}
	})
}

func FuzzSuspectRecord(f *testing.F) {
	for _, text := range []string{"", "[]", "null", `["x",7]`, `["` + groupOf("volume").key(1, ref{}) + `"]`} {
		f.Add([]byte(text))
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		recorded := parseSuspect(data)
		again := parseSuspect(testkit.Must(json.Marshal(recorded.keys())))
		if len(recorded) == 0 || len(recorded) > maxDamaged+1 || len(recorded.shards(table{1: {}})) > 1 || !recorded[anyObject] && !maps.Equal(again, recorded) {
			t.Fatalf("accepted %v", recorded)
		}
	})
}

func FuzzText(f *testing.F) {
	id := backupID{group: groupOf("volume")}
	for _, text := range []string{
		id.record(startRecord), id.group.key(7, ref{}) + "~12", "s3://bucket/a/b/", "https://s3.example:9000",
		"[default]\naws_access_key_id = a\naws_secret_access_key = b\n",
	} {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		if n, ok := parseKey(text); ok && !strings.HasPrefix(text, n.id.record(n.record)) && !strings.HasPrefix(text, n.id.group.dir(n.place)) {
			t.Fatalf("parsed key as %+v", n)
		}
		if bucket, prefix, err := parseS3URL(text); err == nil && (strings.Contains(bucket+prefix, "@") || strings.Contains("/"+prefix, "/.")) {
			t.Fatalf("accepted bucket %q and prefix %q", bucket, prefix)
		}
		if u, err := parseEndpoint(text); err == nil && u.User != nil {
			t.Fatal("accepted credentials in an endpoint")
		}
		if keys, err := parseAccessKeys(text); err == nil && (keys.id == "" || keys.secret == "" || strings.ContainsAny(keys.id+keys.token, "\r\n")) {
			t.Fatalf("accepted %q", keys)
		}
	})
}

// FuzzPlanner checks the steps against a model in quarters of a chunk.
func FuzzPlanner(f *testing.F) {
	f.Add([]byte("\x00\x01\x02\x02\x02\x02\x02\x02\x02\x00\x00\x00\x00\x00\x00\x00\x02\x02"), true, uint8(0))
	f.Add([]byte("\x00\x00\x00\x00\x00\x01\x02\x02\x02\x02\x02\x02\x00"), false, uint8(1))
	f.Fuzz(func(t *testing.T, quarters []byte, relative bool, from uint8) {
		const quarter, unchanged, written, zeroed = chunkSize / 4, 0, 1, 2
		var source denseSource
		for i, kind := range quarters {
			if kind %= 3; kind != unchanged && i > 0 && kind == quarters[i-1]%3 {
				source.changes[len(source.changes)-1].Length += quarter
			} else if kind != unchanged {
				source.changes = append(source.changes, Change{int64(i) * quarter, quarter, kind == zeroed})
			}
		}
		got := map[int64]string{}
		p := planner{size: int64(len(quarters)) * quarter, relative: relative, next: int64(from), do: func(s step) error {
			for chunk := s.first; chunk < s.end; chunk++ {
				got[chunk] += map[bool]string{false: "read", true: "zero"}[s.zero]
			}
			return nil
		}}
		testkit.Check(t, p.run(source.Changes(t.Context(), "", 0)))
		for chunk := range chunksIn(p.size) + 1 {
			var count [3]int
			for i := chunk * 4; i < min(chunk*4+4, int64(len(quarters))); i++ {
				count[quarters[i]%3]++
			}
			want := "read"
			switch {
			case chunk < int64(from), count == [3]int{}, relative && count[written]+count[zeroed] == 0:
				want = ""
			case count[written] == 0 && (!relative || count[unchanged] == 0):
				want = "zero"
			}
			if got[chunk] != want {
				t.Fatalf("chunk %d: got %q, want %q", chunk, got[chunk], want)
			}
		}
	})
}
