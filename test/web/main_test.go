package web

import (
	"flag"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

const (
	mib = 1 << 20
	// timeout limits every wait. It is generous because the machine may be busy.
	timeout = 90 * time.Second
)

var (
	screenshot = flag.String("screenshot", "", "write README's screenshot to this `FILE`")
	pictures   = flag.String("pictures", "", "write a picture of each state that the tests inspect into this `DIR`")
)

func TestMain(m *testing.M) { os.Exit(rig.Main(m.Run)) }

// TestPage runs all cases on one cluster. Each leaves the cluster healthy, and can run alone.
func TestPage(t *testing.T) {
	needTools(t)
	// The disks stay under 20% full, so that rebalancing moves no replica behind a test's back.
	s, b := newSite(t, t.TempDir(), 3, 2048*mib, "--delete-retention", "1d"), newBrowser(t)
	s.fill(t, s.createVolume(t, "db", "shop", "data-postgres-0"), "worker-1", dbBytes)
	for _, c := range []struct {
		name string
		run  func(*testing.T, *site, *browser)
	}{
		{"Topology", testTopology},
		{"Plots", testPlots},
		{"SnapshotsAndBackups", testSnapshotsAndBackups},
		{"BackupsStayCurrent", testBackupsStayCurrent},
		{"HungTarget", testHungTarget},
		{"GroupsAndShares", testGroupsAndShares},
		{"SpaceAndDeletedVolumes", testSpaceAndDeletedVolumes},
		{"MarkupStaysText", testMarkupStaysText},
		{"NoSecretsWithAdminCredentials", testNoSecretsWithAdminCredentials},
		{"ForeignHost", testForeignHost},
		{"NewPassword", testNewPassword},
		{"SizesMatchTheCLI", testSizesMatchTheCLI},
		{"LongClaims", testLongClaims},
		{"DiskWithoutFigures", testDiskWithoutFigures},
		{"Keyboard", testKeyboard},
		{"Themes", testThemes},
		{"Scrub", testScrub},
		{"Drain", testDrain},
		{"Outage", testOutage},
		{"NoQuorum", testNoQuorum},
		{"StaleData", testStaleData},
		{"TenThousandVolumes", testTenThousandVolumes},
	} {
		t.Run(c.name, func(t *testing.T) { c.run(t, s, b) })
	}
}

// needTools skips a test that cannot run here, or fails it if CI=true.
func needTools(t *testing.T) {
	t.Helper()
	testkit.Need(t, "chromium", "mkfs.xfs", "mount", "umount")
	if os.Geteuid() != 0 {
		testkit.Unavailable(t, "only root can mount")
	}
}

func containsAll(text string, parts []string) bool {
	for _, part := range parts {
		if !strings.Contains(text, part) {
			return false
		}
	}
	return true
}
