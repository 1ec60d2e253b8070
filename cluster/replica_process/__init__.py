"""The operating-system process that runs one replica. Start reading at `cluster.replica_process.process`."""
