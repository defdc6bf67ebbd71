package vfs

import (
	"bytes"
	"errors"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
)

func TestDurableWritesUseTheirOwnDescription(t *testing.T) {
	_, point := loopdisk.MountTemp(t, durableType)
	dir := testkit.Must(OS{}.OpenDir(point))
	defer dir.Close()
	f, data, done := testkit.Must(dir.Open("f", Create|Direct)).(*osFile), AlignedBuffer(DirectAlign), make(outcome, 1)
	copy(data, "durable")
	if testkit.Check(t, f.Datasync()); f.PostDurable(data, 0, done) {
		t.Fatal("a file has a second description before it has asked for one")
	}
	if testkit.Check(t, f.Datasync()); !f.PostDurable(data, 0, done) {
		t.Fatal("the write was declined")
	}
	f.Submit(true)
	testkit.Check(t, <-done)
	got := AlignedBuffer(DirectAlign)
	_ = testkit.Must(f.ReadAt(got, 0))
	const needed = unix.O_DSYNC | unix.O_DIRECT
	if flags := testkit.Must(unix.FcntlInt(uintptr(f.durable.fd), unix.F_GETFL, 0)); flags&needed != needed || !bytes.Equal(got, data) {
		t.Errorf("flags %#o, content %.8q", flags, got)
	}
	if !f.PostDurable(data, 1, done) { // the kernel fails an unaligned write
		t.Fatal("the write was declined")
	}
	if f.Submit(true); !errors.Is(<-done, block.ErrInvalid) {
		t.Error("a failed durable write may be repeated")
	}
	testkit.Check(t, f.Close())
	if _, err := unix.FcntlInt(uintptr(f.durable.fd), unix.F_GETFL, 0); err == nil {
		t.Error("the second description is still open")
	}
}

func TestOnlyHarmlessFailuresOfDurableWritesAreRepeated(t *testing.T) {
	durable, ordinary := operation{data: make([]byte, 2), durableIn: new(osFile)}, operation{data: make([]byte, 2)}
	for n, want := range map[int64]error{
		2: nil, 1: ErrWouldBlock, 0: ErrWouldBlock,
		-int64(unix.ENOSPC): ErrWouldBlock, -int64(unix.EAGAIN): ErrWouldBlock, -int64(unix.EINTR): ErrWouldBlock,
		-int64(unix.EIO): block.ErrIO, -int64(unix.ENOMEM): block.ErrIO,
	} {
		if err := durable.result(n); !errors.Is(err, want) || n < 0 && !errors.Is(ordinary.result(n), ErrWouldBlock) {
			t.Errorf("outcome %d: %v, and %v without O_DSYNC", n, err, ordinary.result(n))
		}
	}
}

func TestReadsChangeNoAccessTime(t *testing.T) {
	dir := testkit.Must(OS{}.OpenDir(t.TempDir()))
	defer dir.Close()
	f := testkit.Must(dir.Open("f", Create))
	defer f.Close()
	if flags := testkit.Must(unix.FcntlInt(uintptr(f.(*osFile).fd), unix.F_GETFL, 0)); flags&unix.O_NOATIME == 0 {
		t.Errorf("flags %#o", flags)
	}
}
