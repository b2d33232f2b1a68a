<?php

use Illuminate\Database\Migrations\Migration;
use Illuminate\Support\Facades\{DB, Schema};

return new class extends Migration {
    public function up()
    {
        Schema::table('customers', fn ($table) => $table->binary('photo')->nullable());
    }

    // Laravel rebuilds the parent table for this.
    public function down()
    {
        Schema::disableForeignKeyConstraints();
        DB::transaction(fn () => Schema::table('customers', fn ($table) => $table->dropColumn('photo')));
        Schema::enableForeignKeyConstraints();
    }
};
