package main

import (
	"testing"
	"testing/fstest"

	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestFailuresShowAssertionsWithoutLogs(t *testing.T) {
	const events = `{"Package":"a","Test":"TestA","Action":"output","Output":"    a_test.go:1: an earlier run\n"}
{"Package":"a","Test":"TestA","Action":"pass"}
{"Package":"a","Test":"TestA","Action":"run"}
{"Package":"a","Test":"TestA","Action":"output","Output":"    a_test.go:2: got 1, want 2\n"}
{"Package":"a","Test":"TestB","Action":"output","Output":"    a_test.go:9: a parallel test\n"}
{"Package":"a","Test":"TestA","Action":"output","Output":"    cluster.go:98: end of the log of n1:\n"}
{"Package":"a","Test":"TestA","Action":"output","Output":"        a line of the log\n"}
{"Package":"a","Test":"TestA","Action":"fail"}
{"Package":"a","Test":"TestB","Action":"pass"}
{"Package":"a","Action":"fail"}
`
	const want = `
=== failed: a TestA
    a_test.go:2: got 1, want 2
    cluster.go:98: end of the log of n1:
`
	if got := testkit.Must(failures(fstest.MapFS{"0.json": {Data: []byte(events)}})); got != want {
		t.Errorf("got %s\nwant %s", got, want)
	}
}
