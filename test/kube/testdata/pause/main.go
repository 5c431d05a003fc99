// Command pause sleeps until it is killed. Test pods use it as both the sandbox and the workload.
package main

import "time"

func main() {
	for {
		time.Sleep(time.Hour)
	}
}
