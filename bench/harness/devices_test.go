package main

import (
	"context"
	"io"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/bench/internal/peer"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/slowdisk"
)

func TestDeviceCountsArePerRequestAndReplica(t *testing.T) {
	s := Sample{Requests: 100, WrittenBytes: 50 * 8192} // half of the requests are reads
	s.chargeDevices(deviceIO{flushes: 60, writtenBytes: 300 * 8192}, 3)
	if s.DeviceFlushes != 0.2 || s.DeviceBytes != 8192 || s.Amplification != 2 {
		t.Errorf("got %+v", s)
	}
}

// Each commit of the floor is one write and one flush on each device.
func TestFloorPaysForEachSlowFlush(t *testing.T) {
	slowdisk.Need(t)
	testkit.Need(t, "fio", "mkfs.xfs")
	r := newRunner(t, "-flush-time", "20ms", "-copies", "2", "-cases", "flush", "-peers", "floor")
	var out strings.Builder
	setup := r.result.Setup
	testkit.Check(t, r.run(t.Context(), testkit.Must(selectCases(r.config, setup)), testkit.Must(newContenders(r.config, setup)), &out))
	s := r.result.Rows[0].rounds("floor")[0]
	// fio omits the last flush, and XFS may write its log.
	if s.IOPS > 55 || s.DeviceFlushes < 0.9 || s.DeviceFlushes > 1.5 || s.Amplification < 1 || s.Amplification > 1.5 {
		t.Errorf("got %+v", s)
	}
	for _, want := range []string{"XFS on tmpfs, 20ms flushes", "flushes/req", "device KiB/req", "device ÷ written"} {
		if !strings.Contains(out.String(), want) {
			t.Errorf("the report lacks %q:\n%s", want, &out)
		}
	}
}

// devicePeer is a system with its own device, and one volume on it.
type devicePeer struct {
	nullPeer
	disk *disks
}

func (d *devicePeer) Start(context.Context, peer.Setup) (peer.Info, error) {
	return peer.Info{Replicas: 1, Devices: d.disk.devices()}, nil
}

func (d *devicePeer) Create(context.Context, string, int64) (peer.Volume, error) { return d, nil }

func (d *devicePeer) Target() peer.Target {
	return peer.Target{Options: []string{"ioengine=psync", "filename=" + filepath.Join(d.disk.paths[0], "volume")}}
}

func TestPeersOwnDevicesAreCounted(t *testing.T) {
	testkit.Need(t, "fio")
	if !canMount() {
		testkit.Unavailable(t, "counting at the devices needs root and mkfs.xfs")
	}
	r := newRunner(t, "-copies", "1", "-cases", "flush")
	p := &devicePeer{disk: &disks{storage: r.storage, dir: r.storage.dir}}
	testkit.Must(p.disk.New(t.Context()))
	testkit.Check(t, r.run(t.Context(), testkit.Must(selectCases(r.config, r.result.Setup)), []*contender{{Peer: p, name: "own"}}, io.Discard))
	if s := r.result.Rows[0].rounds("own")[0]; s.DeviceFlushes < 0.9 || s.Amplification < 0.9 {
		t.Errorf("got %+v", s)
	}
}

func TestSlowFlushesHaveTheirOwnTargets(t *testing.T) {
	row := &Row{Case: "many", Job: writeFlush, Peers: map[string]*Samples{
		"gabion": {Rounds: []Sample{{IOPS: 140, Switches: 3, DeviceFlushes: 0.1}}}, "vitastor": withIOPS(100),
	}}
	for flushTime, want := range map[string][]string{
		"0":   {"IOPS ÷ vitastor 1.40 ≥ 1.4 met", "switches/req 3.00 ≤ 2.5 MISSED"},
		"4ms": {"flushes/req 0.10 ≤ 0.2 met"},
		"1ms": nil,
	} {
		r := exampleResult(row)
		r.Peers[2].Name = "vitastor"
		r.Setup = config{flushTime: testkit.Must(time.ParseDuration(flushTime))}.setups()[0]
		var got []string
		for _, v := range r.verdicts(row) {
			got = append(got, v.String())
		}
		if !slices.Equal(got, want) {
			t.Errorf("with flushes of %s: got %q, want %q", flushTime, got, want)
		}
	}
}
