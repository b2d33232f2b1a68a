<hazelcast>
  <network>
    <!-- a comment,
         over two lines -->
    <port auto-increment="true">24x4</port>
  </network>
</hazelcast>
