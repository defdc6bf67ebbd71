package crc32c

import (
	"hash/crc32"
	"math/rand/v2"
	"os"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/testkit"
)

func randomize(p []byte) { _, _ = rand.NewChaCha8([32]byte{1}).Read(p) }

// The data ends at a page that cannot be read, so reading past its end crashes the test.
func TestEveryLengthMatchesTheStandardLibrary(t *testing.T) {
	if !vectors {
		t.Skip("this processor uses the standard library")
	}
	size := 2 * os.Getpagesize()
	memory, err := unix.Mmap(-1, 0, size+os.Getpagesize(), unix.PROT_READ|unix.PROT_WRITE, unix.MAP_ANON|unix.MAP_PRIVATE)
	testkit.Check(t, err)
	defer func() { _ = unix.Munmap(memory) }()
	testkit.Check(t, unix.Mprotect(memory[size:], unix.PROT_NONE))
	randomize(memory[:size])
	var sum uint32
	for length := range size + 1 {
		p := memory[size-length : size]
		want := crc32.Update(sum, table, p)
		if got := Update(sum, p); got != want {
			t.Fatalf("%d bytes after %#x: got %#x, want %#x", length, sum, got, want)
		}
		sum = want
	}
}

func TestCheckValue(t *testing.T) {
	if got := Checksum([]byte("123456789")); got != 0xe3069283 {
		t.Errorf("got %#x, want 0xe3069283", got)
	}
}

func BenchmarkBlock(b *testing.B) {
	p := make([]byte, 4096)
	randomize(p)
	b.Run("crc32c", func(b *testing.B) {
		b.SetBytes(int64(len(p)))
		for b.Loop() {
			Checksum(p)
		}
	})
	b.Run("standard", func(b *testing.B) {
		b.SetBytes(int64(len(p)))
		for b.Loop() {
			crc32.Checksum(p, table)
		}
	})
}
