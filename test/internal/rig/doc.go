// Package rig forms the clusters of system tests from the server processes of test/cluster.
//
// The zero Spec is the servers n1, n2 and n3 in the racks r1, r2 and r3, on loopback, with one
// directory each as a disk. As in the chart, disks use direct I/O and volumes have checksums.
//
//	func TestMain(m *testing.M) { os.Exit(rig.Main(m.Run)) } // builds gabion once
//
//	c := rig.Start(t, rig.Spec{TLS: true, Disks: rig.XFS(1 << 30)})
//	n4 := c.Add(t)
//	n5 := c.AddWith(t, cluster.Options{Rack: "r1", Disks: []string{}}) // has no disks
//
// A server and its disks last until the end of the test or subtest that added it. If that test
// fails, it prints the end of the server's log. Code that cannot call t.Fatal, such as TestMain,
// uses New, Cluster.Join and Cluster.Close.
//
// A Writer keeps a volume busy and verifies the acknowledged writes. Cluster.IO and DiskIO count
// the requests that reach the disks' block devices:
//
//	uris, err := c.Servers[0].Volume(t.Context(), "v", "2TiB", "--replicas", "3")
//	w := rig.StartWriter(t, c.Follow(t, uris), rig.Load{Rate: 300})
//	c.AwaitVoters(t)
//	before := c.IO(t)
//	c.Primary(t, "v").Kill()
//	w.Await(t, 100)
//	t.Log(c.IO(t).Sub(before).ReadBytes, w.Stop(t).LongestPause)
package rig
