package compat

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// A node that lost its data directory under a release without readmission returns after the upgrade
// of the others. The release's CLI must then still be able to verify a metadata backup.
func TestReadmissionAcrossAnUpgrade(t *testing.T) {
	released := level10Release(t)
	released.binary.get(t)
	current.binary.get(t)
	t.Parallel()
	c := newCluster(t, released, "--extent-size", fmt.Sprint(extentSize))
	n1, n2, n3 := c.servers[0], c.servers[1], c.servers[2]
	v := c.create(t, "v", "--replicas", "3")
	v.write(t, n1, seeded(t), groupSize)
	testkit.Check(t, errors.Join(n3.Stop(), os.RemoveAll(filepath.Join(n3.Dir, "data")), n2.Stop(), n1.Stop()))

	n1.Flags = append(n1.Flags, "--default-replicas", "2")
	c.startCurrent(t, n1, n2)
	run := func(command string) {
		_, err := n1.CLI(bounded(t), strings.Fields(command)...)
		testkit.Check(t, err)
	}
	run("node readmit n3")
	c.startCurrent(t, n3)
	c.waitReady(t)
	v.verify(t)

	run("maintenance start")
	run("maintenance start n2")
	run("node vacate n3")
	c.releasedCLI(t, "metadata", "backup", filepath.Join(tempDir(t), "metadata.backup"))
}
