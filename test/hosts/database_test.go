package hosts

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"strconv"
	"sync/atomic"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/vm/lab"
)

const (
	psql       = "runuser -u postgres -- psql --no-psqlrc --quiet --tuples-only --no-align --set ON_ERROR_STOP=1"
	pgPrograms = "cd /; runuser -u postgres -- /usr/lib/postgresql/" + lab.PostgreSQLVersion + "/bin/"
	pgUnit     = "postgresql@" + lab.PostgreSQLVersion + "-main"
)

// counter is a script that makes one number after the other durable, and then prints it. This machine
// keeps the last one, so that no failure of a guest can lose it.
type counter struct {
	acknowledged atomic.Int64
	stop         func()
	ended        chan struct{}
}

func startCounter(g *guest, script string) *counter {
	ctx, cancel := context.WithCancel(g.t.Context())
	c := &counter{ended: make(chan struct{})}
	c.stop = func() {
		cancel()
		<-c.ended
	}
	r, w := io.Pipe()
	go func() { _ = w.CloseWithError(g.stream(ctx, script, w)) }()
	go func() {
		defer close(c.ended)
		for lines := bufio.NewScanner(r); lines.Scan(); {
			if n, err := strconv.ParseInt(lines.Text(), 10, 64); err == nil {
				c.acknowledged.Store(n)
			} else {
				g.t.Logf("%s: %s", g.name, lines.Text())
			}
		}
	}()
	g.t.Cleanup(c.stop)
	c.progress(g.t)
	return c
}

// progress waits for more numbers. A counter ends at its first error, so this shows that it had none.
func (c *counter) progress(t *testing.T) {
	t.Helper()
	before := c.acknowledged.Load()
	testkit.Eventually(t, timeout, "the writer makes progress", func() bool {
		select {
		case <-c.ended:
			t.Fatal("the writer has ended")
		default:
		}
		return c.acknowledged.Load() > before+2
	})
}

// database is Debian's PostgreSQL on an encrypted volume.
type database struct {
	*guest
	client *counter
}

func createDatabase(g *guest) *database {
	g.run("cd /etc/gabion; echo correct horse >db.key\n" + readBootVolume(g.t).format)
	g.run(`mount -o _netdev /dev/mapper/gabion-* /var/lib/postgresql
		pg_createcluster ` + lab.PostgreSQLVersion + ` main --start -- --data-checksums
		cd /; ` + psql + ` -c 'CREATE TABLE commits (n bigint PRIMARY KEY, filler text)'`)
	d := &database{guest: g}
	d.resume(0)
	return d
}

// resume commits one row after the other, paced so that the emulator has time for the test.
func (d *database) resume(rows int64) {
	d.client = startCounter(d.guest, fmt.Sprintf(`cd /; seq -f "INSERT INTO commits VALUES (%%.0f, repeat('x', 500)) RETURNING n; DO 'BEGIN PERFORM pg_sleep(0.1); END';" %d 10000000 | %s`, rows+1, psql))
}

// recovered waits until systemd has started the database again, and checks its commits.
func (d *database) recovered(after string) {
	d.t.Helper()
	d.client.stop()
	d.await("cd /; mountpoint /var/lib/postgresql; " + psql + " -c 'SELECT 1'")
	var rows, last int64
	_, err := fmt.Sscanf(d.run("cd /; "+psql+" -c 'SELECT count(*), max(n) FROM commits'"), "%d|%d", &rows, &last)
	testkit.Check(d.t, err)
	acknowledged := d.client.acknowledged.Load()
	if rows != last || rows < acknowledged {
		d.t.Fatalf("after %s, the table has %d rows up to %d, but %d commits were acknowledged", after, rows, last, acknowledged)
	}
	d.t.Logf("after %s: %d rows, %d acknowledged", after, rows, acknowledged)
	d.resume(rows)
}

// upgrade follows the manual's upgrade page, while the client must see no error.
func (d *database) upgrade(guests []*guest) {
	step := readInstallation(d.t).installPackage(currentPackage)
	for _, g := range guests {
		testkit.Check(d.t, step(d.t.Context(), g))
		g.run("systemctl restart gabion-server")
		g.await("gabion node ready " + g.name + " --for 15s")
		g.run("systemctl restart gabion-attachd")
		d.client.progress(d.t)
	}
	if running := d.run("cmp /proc/$(systemctl show --value --property MainPID gabion-server)/exe /usr/bin/gabion; dpkg-query --show gabion"); running != "gabion\t2.0.0" {
		d.t.Fatalf("the package is %s", running)
	}
}

func TestDatabaseKeepsEveryCommit(t *testing.T) {
	guests := bootDebian(t, debianMachines(t, []string{packRelease(t)}, "6.12", "6.1", "6.1")...)
	install(t, guests, releasedPackage)
	awaitHealth(guests)
	d := createDatabase(guests[0])
	d.upgrade(guests)
	d.run(readBootVolume(t).enable)
	awaitHealth(guests)

	for _, g := range guests {
		each(t, []*guest{g}, shutDown("reboot"))
		if g != d.guest {
			d.client.progress(t)
		}
		each(t, []*guest{g}, boot)
		if g == d.guest {
			d.recovered("a reboot")
		}
		awaitHealth(guests)
		d.client.progress(t)
	}

	each(t, guests, cutPower)
	each(t, guests[:1], boot) // alone, it has no quorum
	d.await("journalctl --boot --unit gabion-volume@db | grep retrying")
	each(t, guests[1:], boot)
	d.recovered("a power cut of all three")
	awaitHealth(guests)

	each(t, guests, shutDown("poweroff"))
	each(t, guests, boot)
	d.recovered("a shutdown of all three")

	d.client.stop()
	d.run(pgPrograms + "pg_amcheck --install-missing --heapallindexed --parent-check postgres; systemctl stop " + pgUnit)
	d.run(pgPrograms + "pg_checksums --check /var/lib/postgresql/" + lab.PostgreSQLVersion + "/main")
	awaitHealth(guests)
	if left := d.run("dpkg --remove gabion >/dev/null; findmnt /var/lib/postgresql || true; ls /run/gabion/volumes"); left != "" {
		t.Errorf("removing the package leaves %s", left)
	}
}
