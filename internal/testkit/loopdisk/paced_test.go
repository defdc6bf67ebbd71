package loopdisk

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/blockstat"
	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestStatisticsShowTheQueue(t *testing.T) {
	d := MountPaced(t, 300<<20)
	var info unix.Stat_t
	testkit.Check(t, unix.Stat(d.Point, &info))
	d.SetPace(Pace{Rate: 4 << 20})
	stop := testkit.Must(d.Occupy(8 << 20))
	testkit.Eventually(t, time.Minute, "most of the 16 writes wait in the device", func() bool {
		return testkit.Must(blockstat.Of(unix.Major(info.Dev), unix.Minor(info.Dev))).InFlight > 8
	})
	d.SetPace(Pace{})
	testkit.Check(t, stop())
}

func TestRevertPaced(t *testing.T) {
	d := MountPaced(t, 300<<20)
	file := filepath.Join(d.Point, "file")
	testkit.Check(t, os.WriteFile(file, []byte("old"), 0o600))
	testkit.Check(t, d.Snapshot("old"))
	testkit.Check(t, os.WriteFile(file, []byte("new"), 0o600))
	testkit.Check(t, d.Revert("old"))
	if got := string(testkit.Must(os.ReadFile(file))); got != "old" {
		t.Errorf("the file has %q", got)
	}
}
