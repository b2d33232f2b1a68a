<?xml version="1.0"?>
<orient-server>
  <network/>
</orient-server>
