// Command pause is the sandbox and the workload of test pods. It waits for a signal.
package main

import "time"

func main() {
	for {
		time.Sleep(time.Hour)
	}
}
