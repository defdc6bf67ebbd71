package cgroup

import (
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/mountinfo"
)

// Package child tests real moves.

var hybridHost = []mountinfo.Mount{
	{Type: "tmpfs", Root: "/", Point: "tmpfs", SuperOptions: []string{"rw"}},
	{Type: "cgroup", Root: "/", Point: "cpuset", SuperOptions: []string{"rw", "cpuset"}},
	{Type: "cgroup", Root: "/", Point: "cpu", SuperOptions: []string{"rw", "cpu", "cpuacct"}},
	{Type: "cgroup", Root: "/", Point: "systemd", SuperOptions: []string{"rw", "xattr", "name=systemd"}},
	{Type: "cgroup", Root: "/docker/node", Point: "pids", SuperOptions: []string{"rw", "pids"}},
	{Type: "cgroup2", Root: "/", Point: "unified"},
	{Type: "cgroup2", Root: "/", Point: "second"},
}

var hierarchiesToLeave = map[string]string{
	"0::/\n": "",
	"0::/system.slice/gabion-attachd.service\n":                  "unified",
	"0::/system.slice/kubepods-pod1.slice:cri-containerd:c\n":    "unified",
	"3:cpu,cpuacct:/kubepods/c\n2:cpuset:/\n1:name=systemd:/a\n": "cpu systemd",
	"4:pids:/docker/node\n":                                      "",
	"4:pids:/docker/node/kubepods/c\n":                           "pids",
	"5:rdma:/unmounted\nmalformed\n":                             "",
}

func TestHierarchiesToLeave(t *testing.T) {
	for membership, want := range hierarchiesToLeave {
		var got []string
		for _, m := range toLeave(membership, hybridHost) {
			got = append(got, m.Point)
		}
		if strings.Join(got, " ") != want {
			t.Errorf("%q: got %q, want %q", membership, got, want)
		}
	}
}

func FuzzMembership(f *testing.F) {
	for membership := range hierarchiesToLeave {
		f.Add(membership)
	}
	f.Fuzz(func(t *testing.T, membership string) {
		for _, m := range toLeave(membership, hybridHost) {
			if !strings.HasPrefix(m.Type, "cgroup") {
				t.Errorf("got a mount of %s", m.Type)
			}
		}
	})
}
