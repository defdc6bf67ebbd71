package control_test

import (
	"context"
	"flag"
	"fmt"
	"os"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/csi/mount/mounttest"
	"github.com/gabion-storage/gabion/test/kube/lab"
)

// there is the lab that all tests share. Each has a namespace of its own.
var there *lab.Lab

func TestMain(m *testing.M) {
	flag.Parse()
	if err := flag.Set("test.parallel", "8"); err != nil { // they mostly wait
		panic(err)
	}
	mounttest.MainOnXFS(func() int { return run(m) })
}

// run starts a lab of five racks. Its nodes are fake and have no leases, so the grace period is
// unlimited.
func run(m *testing.M) int {
	ctx, end := context.WithCancel(context.Background())
	defer end()
	began := time.Now()
	defer func() { there.Close() }() // also what has started before an error
	var err error
	there, err = lab.Start(ctx, lab.Options{Racks: []string{"r1", "r2", "r3", "r4", "r5"}, Grace: 24 * time.Hour})
	for name, rack := range map[string]string{"n1": "r1", "n1b": "r1", "n2": "r2", "n3": "r3", "n4": "r4", "n5": "r5"} {
		if err == nil {
			err = there.AddNode(ctx, name, rack)
		}
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		there.Report(os.Stderr)
		return 1
	}
	go there.Beat(ctx)
	fmt.Printf("the lab stands after %.0f s\n", time.Since(began).Seconds())
	return m.Run()
}
